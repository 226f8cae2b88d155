# Runs the lints, the simulator, and the unit and playground tests. The tests on the local Kubernetes
# cluster are left out, because they need more disk space than a hosted runner guarantees.
name: pull request

on:
  pull_request:
  # A pull request can restore the caches of its base branch, but not those of other pull requests.
  push:
    branches: [main]

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

defaults:
  run:
    shell: bash

env:
  CURVE_CACHE: /var/tmp/cache
  CARGO_INCREMENTAL: "0"

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    # The tests install Debian 12 packages, and need root for mounts, loop devices and namespaces.
    container:
      image: rust:bookworm
      options: --privileged --init
      volumes:
        # New loop devices appear only in the host's /dev.
        - /dev:/dev
        # Playgrounds keep their device files here, so it must not be on the container's overlay.
        - /var/tmp
        - /usr/local/lib/android:/unused/android
        - /usr/share/dotnet:/unused/dotnet
    steps:
      - name: Free the disk space of the runner's unused SDKs
        run: find /unused -mindepth 2 -delete

      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-go@v5
        with:
          go-version: "1.27"
          check-latest: true
          cache: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Install the toolchain of rust-toolchain.toml
        run: rustup toolchain install

      - name: Cache the test tools
        uses: actions/cache@v4
        with:
          path: |
            ${{ env.CURVE_CACHE }}/*
            !${{ env.CURVE_CACHE }}/log
          key: tools-${{ hashFiles('e2e/tools/**', 'e2e/xtask/src/conda.rs', 'e2e/xtask/src/crates.rs', 'e2e/xtask/src/tools/**') }}
          restore-keys: tools-

      - name: Run the checks and tests
        run: cargo xtask test --no-cluster
      - name: Check the dependencies
        run: cargo xtask test lints

      - name: Upload the logs
        if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: logs
          path: ${{ env.CURVE_CACHE }}/log

# Builds the image that `cargo xtask image --push` packs without a container tool. The tests in
# e2e/xtask/src/ship/dockerfile.rs keep the two the same.
#
#   docker build --tag REGISTRY/curve:TAG .
#   docker build --target programs --output DIRECTORY .    # only the programs

# A Debian system with rustup.
ARG BUILD_BASE=docker.io/library/rust:1.100.1-bookworm
ARG RUNTIME_BASE=docker.io/library/debian:bookworm-slim

# Runs natively and cross-compiles. Zig links against glibc 2.28, whatever this base has.
FROM --platform=$BUILDPLATFORM $BUILD_BASE AS build
RUN apt-get update \
 && apt-get install --yes --no-install-recommends \
      binutils-aarch64-linux-gnu binutils-x86-64-linux-gnu python3-pip \
 && python3 -m pip install --only-binary=:all: --no-deps --target /opt/zig \
      cargo-zigbuild==0.24.1 ziglang==0.17.1
ENV PATH=/opt/zig/bin:$PATH PYTHONPATH=/opt/zig
WORKDIR /src
# Includes .cargo/, which sets jemalloc's page size for arm64.
COPY . .
ARG TARGETARCH
ARG PROGRAMS="curve curve-operator curve-csi"
# The programs keep their symbols, for backtraces and profiles.
RUN set -eu; \
    case "$TARGETARCH" in \
      amd64) target=x86_64-unknown-linux-gnu ;; \
      arm64) target=aarch64-unknown-linux-gnu ;; \
      *) echo "TARGETARCH is '$TARGETARCH'; Curve builds for amd64 and arm64" >&2; exit 1 ;; \
    esac; \
    rustup target add "$target"; \
    cargo zigbuild --locked --profile image --target "$target.2.28" \
      $(for program in $PROGRAMS; do echo "--package $program --bin $program"; done); \
    mkdir /out; \
    for program in $PROGRAMS; do \
      "${target%%-*}-linux-gnu-objcopy" --strip-debug \
        "target/$target/image/$program" "/out/$program"; \
    done; \
    rm -rf target

FROM scratch AS programs
COPY --from=build /out/ /

FROM $RUNTIME_BASE AS image
RUN apt-get update \
 && apt-get install --yes --no-install-recommends \
      ca-certificates e2fsprogs kmod mount util-linux xfsprogs \
 && rm -rf /var/lib/apt/lists/*
COPY --from=programs / /usr/bin/
ENV PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
WORKDIR /
# Every pod names its program.
CMD []

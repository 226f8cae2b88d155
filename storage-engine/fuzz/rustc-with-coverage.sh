#!/bin/sh
# cargo's RUSTC_WORKSPACE_WRAPPER for fuzz targets: compiles our own crates with what libFuzzer
# needs to explore them. Libraries are as in every other build, so they are not built again.
case " $* " in
  # These run at build time, where the libFuzzer runtime is not linked.
  *" --crate-name build_script_"* | *" proc-macro "*) exec "$@" ;;
esac
exec "$@" -Cpasses=sancov-module \
  -Cllvm-args=-sanitizer-coverage-level=4 \
  -Cllvm-args=-sanitizer-coverage-inline-8bit-counters \
  -Cllvm-args=-sanitizer-coverage-pc-table \
  -Cllvm-args=-sanitizer-coverage-trace-compares

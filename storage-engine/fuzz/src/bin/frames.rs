//! Fuzzes the data plane's frame and message decoders.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| curve_fuzz::frames(data));

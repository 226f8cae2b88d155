//! Fuzzes the iSCSI target.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| curve_fuzz::iscsi(data));

//! The libFuzzer entry point of [`maelstrom::fuzz::rpc`].

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| maelstrom::fuzz::rpc(data));

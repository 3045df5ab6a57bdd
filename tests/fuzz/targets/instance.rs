//! The libFuzzer entry point of [`maelstrom::fuzz::instance`].

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| maelstrom::fuzz::instance(data));

//! The libFuzzer entry point of [`maelstrom::fuzz::paths`].

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| maelstrom::fuzz::paths(data));

//! The libFuzzer entry point of [`maelstrom::fuzz::archive`].

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| maelstrom::fuzz::archive(data));

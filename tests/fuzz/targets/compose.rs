//! The libFuzzer entry point of [`maelstrom::fuzz::compose`].

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| maelstrom::fuzz::compose(data));

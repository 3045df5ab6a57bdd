//! The libFuzzer entry point of [`maelstrom::fuzz::ingress`].

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| maelstrom::fuzz::ingress(data));

//! The libFuzzer entry point of [`maelstrom::fuzz::gossip`].

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| maelstrom::fuzz::gossip(data));

//! Sequences of membership datagrams.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| maelstrom_gossip::fuzz::datagrams(data));

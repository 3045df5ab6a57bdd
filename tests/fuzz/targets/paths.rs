//! Request paths, against the routing table and models of the ways in which servers resolve them.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| maelstrom_proxy::ingress::fuzz::path(data));

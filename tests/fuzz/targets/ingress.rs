//! Bytes from HTTP clients: the PROXY protocol, request heads, forwarding headers and cookies.

#![no_main]

use maelstrom_proxy::ingress::fuzz;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    fuzz::preamble(data);
    fuzz::head(data);
});

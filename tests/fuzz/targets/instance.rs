//! Bytes from instances: exec sessions, socket holder messages and function results. The first byte
//! selects the harness.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| match data {
    [b's', rest @ ..] => maelstrom_session::fuzz::frames(rest),
    [b'h', rest @ ..] => maelstrom_daemon::fuzz_mesh::socket_holder(rest),
    _ => maelstrom_supervisor::fuzz::result(data),
});

//! Compose files, `.env` files and `docker save` archives. The first byte selects the harness.

#![no_main]

use maelstrom_compose::fuzz;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let result = match data {
        [b'$', rest @ ..] => return fuzz::env_file(&String::from_utf8_lossy(rest)),
        [b'@', rest @ ..] => fuzz::image(rest),
        _ => fuzz::project(data),
    };
    result.expect("the temporary directory is writable");
});

//! Archives from containers: volume seeds, volume moves and `maelctl cp`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    maelstrom_runtime::volume::fuzz::archive(data).expect("the temporary directory is writable");
});

//! Reads input from a file, or from stdin for `-`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};

use maelstrom_model::text::Text;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::FileType;

use crate::exit::Failure;

/// Reads the input, failing if it exceeds `max` bytes.
pub(crate) fn read(path: &str, max: usize) -> Result<Vec<u8>, Failure> {
    let name = if path == "-" { "stdin" } else { path };
    let input: io::Result<Box<dyn Read>> = match path {
        "-" => Ok(Box::new(io::stdin())),
        path => File::open(path).map(|file| Box::new(file) as _),
    };

    let mut bytes = Vec::new();
    input
        .and_then(|input| input.take(max as u64 + 1).read_to_end(&mut bytes))
        .map_err(|error| Failure::other(format!("cannot read {name}: {error}")))?;
    if bytes.len() > max {
        return Err(Failure::other(format!(
            "{name} exceeds the size limit of {max} bytes"
        )));
    }
    Ok(bytes)
}

/// Like [`read`], for text.
pub(crate) fn read_text(path: &str, max: usize) -> Result<Text, Failure> {
    Ok(Text::decode(&read(path, max)?))
}

/// Returns the environment variables that are valid UTF-8.
pub(crate) fn environment() -> BTreeMap<String, String> {
    let all = std::env::vars_os();
    all.filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()))
        .collect()
}

/// Whether stdin is a file or a pipe that may have input. Does not wait for it.
pub(crate) fn is_redirected() -> bool {
    let stdin = io::stdin();
    let kind = rustix::fs::fstat(&stdin).map(|stat| FileType::from_raw_mode(stat.st_mode));
    // A terminal and /dev/null are devices.
    if matches!(kind, Ok(FileType::CharacterDevice) | Err(_)) {
        return false;
    }

    let mut polled = [PollFd::new(&stdin, PollFlags::IN)];
    let is_closed = poll(&mut polled, Some(&Timespec::default())).is_ok()
        && polled[0].revents() == PollFlags::HUP;
    !is_closed
}

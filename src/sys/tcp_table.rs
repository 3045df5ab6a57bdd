//! The listening sockets in `/proc/<pid>/net/tcp` and `tcp6`.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader};

use procfs_core::net::{TcpNetEntries, TcpNetEntry};
use procfs_core::{ExplicitSystemInfo, FromBufReadSI as _};

/// `TCP_LISTEN` in the state column.
const LISTEN: &str = "0A";

/// Placeholder system info for the TCP table parser, which reads only the byte order.
const PARSER_SYSTEM_INFO: ExplicitSystemInfo = ExplicitSystemInfo {
    boot_time_secs: 0,
    ticks_per_second: 0,
    page_size: 0,
    is_little_endian: cfg!(target_endian = "little"),
};

/// The listening sockets in the network namespace of `process`, which is a PID or `self`.
pub fn listeners(process: &str) -> io::Result<Vec<TcpNetEntry>> {
    let mut all = read(&format!("/proc/{process}/net/tcp"))?;
    // The `tcp6` table is absent if IPv6 is disabled.
    all.extend(read(&format!("/proc/{process}/net/tcp6")).unwrap_or_default());
    Ok(all)
}

/// Parses a TCP table only up to the end of the listening sockets, which come first. Reading the
/// whole table makes the kernel walk every connection, which takes tens of milliseconds on a busy
/// node.
fn read(path: &str) -> io::Result<Vec<TcpNetEntry>> {
    let lines = BufReader::new(File::open(path)?)
        .lines()
        .map_while(Result::ok);
    let wanted = |line: &String| matches!(line.split_whitespace().nth(3), Some("st" | LISTEN));
    let text = lines.take_while(wanted).collect::<Vec<_>>().join("\n");
    let table = TcpNetEntries::from_buf_read(text.as_bytes(), &PARSER_SYSTEM_INFO);
    Ok(table.map_err(io::Error::other)?.0)
}

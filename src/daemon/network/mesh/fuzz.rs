//! Fuzz harness for the messages of a hostile socket holder.

use std::io::{IoSlice, Read as _};
use std::mem::MaybeUninit;
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;

use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};

use super::socket_holder::SocketHolderClient;

/// The daemon leaks none of the descriptors that it receives. Each pair of bytes is a message and
/// the number of attached descriptors.
pub fn socket_holder(data: &[u8]) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build();
    let (mut witness, sent) = UnixStream::pair().expect("a socket pair");
    runtime.expect("a runtime").block_on(async move {
        let (daemon, holder) = tokio::net::UnixStream::pair().expect("a socket pair");
        for &[message, count] in data.as_chunks::<2>().0.iter().take(16) {
            let attached = vec![sent.as_fd(); usize::from(count % 8)];
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(8))];
            let mut rights = SendAncillaryBuffer::new(&mut space);
            assert!(rights.push(SendAncillaryMessage::ScmRights(&attached)));
            sendmsg(
                &holder,
                &[IoSlice::new(&[message])],
                &mut rights,
                SendFlags::empty(),
            )
            .expect("sent");
        }
        drop(holder);
        let mut daemon = SocketHolderClient(daemon);
        while daemon.held().await.is_ok() {}
    });
    // The stream ends only when every copy of its other end is closed.
    witness.set_nonblocking(true).expect("a socket");
    assert_eq!(witness.read(&mut [0]).ok(), Some(0), "a descriptor leaked");
}

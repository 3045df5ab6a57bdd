//! Exactly-once delivery of a socket's bytes over a series of peer streams.
//!
//! A frame is a kind (`u8`), an offset (`u64`), a payload length (`u32`) and the payload. Offsets
//! count whole frames, so that FIN occupies sequence space as in TCP (RFC 9293, 3.4). A frame is
//! acknowledged once it is written to the destination socket. The sender keeps it until then and
//! replays it on each new stream, and the receiver drops duplicates.
//!
//! The send window also bounds the receiver's queue. The receiver can therefore always read the
//! stream, and a blocked direction never delays the acknowledgments of the other.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

use super::copy::{BUFFER, CHUNK};
use crate::PeerStream;

/// Maximum unacknowledged bytes per direction, exceeded by at most one frame.
pub(super) const WINDOW: usize = 512 << 10;

/// Delay of an acknowledgment that only frees the sender's memory.
const ACK_DELAY: Duration = Duration::from_millis(200);

const HEADER_LEN: usize = 13;

const DATA: u8 = 0;
/// Data that must be acknowledged at once, because the window is filling.
const DATA_PUSH: u8 = 1;
const FIN: u8 = 2;
const ACK: u8 = 3;
const RESET: u8 = 4;

fn frame(kind: u8, offset: u64, payload: &[u8]) -> Bytes {
    let mut frame = Vec::with_capacity(HEADER_LEN + payload.len());
    frame.put_u8(kind);
    frame.put_u64(offset);
    frame.put_u32(u32::try_from(payload.len()).unwrap_or(u32::MAX));
    frame.put_slice(payload);
    frame.into()
}

pub(super) fn reset_frame() -> Bytes {
    frame(RESET, 0, &[])
}

/// The state of one end that outlives both the peer stream and the daemon process.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Session {
    /// The frames from offset `acked` to `sent`.
    replay: VecDeque<Bytes>,
    acked: u64,
    sent: u64,
    /// The frames from offset `delivered` to `received`.
    inbox: VecDeque<Bytes>,
    delivered: u64,
    received: u64,
    /// Payload bytes of the first frame of `inbox` that the socket has taken.
    written: usize,
    has_read_fin: bool,
    has_delivered_fin: bool,
    /// A write consumed the socket's error, so a later EOF is no clean close.
    has_write_failed: bool,
}

/// A peer stream and the state that is lost with it.
#[derive(Debug)]
pub(super) struct Link {
    stream: PeerStream,
    /// Index of the next frame of `replay` to send.
    next: usize,
    writing: Bytes,
    reading: BytesMut,
    is_ack_due: bool,
    ack_timer: Option<Pin<Box<Sleep>>>,
    /// Whether a frame has arrived, which proves that the peer knows the session.
    pub(super) is_confirmed: bool,
}

impl Link {
    pub(super) fn new(stream: PeerStream, is_resumed: bool) -> Self {
        Self {
            stream,
            next: 0,
            writing: Bytes::new(),
            reading: BytesMut::new(),
            is_ack_due: is_resumed,
            ack_timer: None,
            is_confirmed: false,
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum SessionEvent {
    /// Both directions were delivered completely.
    Closed,
    /// The peer stream broke. The session can continue on another.
    Disconnected,
}

impl Session {
    /// `preamble` is sent before the bytes of the socket.
    pub(super) fn new(preamble: &[u8]) -> Self {
        let mut session = Self::default();
        for chunk in preamble.chunks(CHUNK) {
            session.enqueue(DATA, chunk);
        }
        session
    }

    pub(super) fn unacked(&self) -> usize {
        (self.sent - self.acked) as usize
    }

    pub(super) fn is_half_closed(&self) -> bool {
        self.has_read_fin && !self.has_delivered_fin
    }

    /// Whether the socket is closed in both directions, so that a reset could only discard data.
    pub(super) fn is_socket_closed(&self) -> bool {
        self.has_read_fin && self.has_delivered_fin
    }

    /// Queues a reset behind the pending data. Follow with [`Self::poll_send`].
    pub(super) fn abort(&mut self) {
        self.enqueue(RESET, &[]);
    }

    /// Moves data in both directions. `window` is at most [`WINDOW`].
    ///
    /// # Errors
    /// The socket of either end failed, or the peer violated the protocol.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        socket: &mut (impl AsyncRead + AsyncWrite + Unpin),
        mut link: Option<&mut Link>,
        window: usize,
    ) -> Poll<io::Result<SessionEvent>> {
        let ended = link
            .as_mut()
            .map_or(Poll::Pending, |link| self.poll_receive(cx, link));
        // Before a reset is handled, because a server's last bytes often explain it.
        _ = self.poll_deliver(cx, socket, link.as_deref_mut());
        if ended?.is_ready() && !self.is_complete() {
            return Poll::Ready(Ok(SessionEvent::Disconnected));
        }

        if self.poll_socket(cx, socket, window)?.is_ready() && self.has_write_failed {
            return Poll::Ready(Err(ErrorKind::BrokenPipe.into()));
        }
        if let Some(link) = link {
            ready!(self.poll_send(cx, link));
        }

        if self.is_complete() {
            return Poll::Ready(Ok(SessionEvent::Closed));
        }
        Poll::Pending
    }

    fn is_complete(&self) -> bool {
        self.is_socket_closed() && self.replay.is_empty()
    }

    fn enqueue(&mut self, kind: u8, payload: &[u8]) {
        let frame = frame(kind, self.sent, payload);
        self.sent += frame.len() as u64;
        self.replay.push_back(frame);
    }

    /// Reads frames. Ready once the stream has ended.
    fn poll_receive(&mut self, cx: &mut Context<'_>, link: &mut Link) -> Poll<io::Result<()>> {
        BUFFER.with_borrow_mut(|buffer| {
            loop {
                let mut buffer = ReadBuf::new(buffer);
                let read = ready!(Pin::new(&mut link.stream.receive).poll_read(cx, &mut buffer));
                if read.is_err() || buffer.filled().is_empty() {
                    return Poll::Ready(Ok(()));
                }
                link.reading.extend_from_slice(buffer.filled());
                self.handle_frames(link)?;
            }
        })
    }

    fn handle_frames(&mut self, link: &mut Link) -> io::Result<()> {
        while let Some(mut header) = link.reading.get(..HEADER_LEN) {
            let kind = header.get_u8();
            let offset = header.get_u64();
            let length = header.get_u32() as usize;
            if length > CHUNK {
                return Err(ErrorKind::InvalidData.into());
            } else if link.reading.len() < HEADER_LEN + length {
                break;
            }

            let frame = link.reading.split_to(HEADER_LEN + length).freeze();
            let has_room = self.received - self.delivered <= WINDOW as u64;
            link.is_confirmed = true;
            match kind {
                DATA | DATA_PUSH | FIN if offset < self.received => {}
                DATA | DATA_PUSH | FIN if offset == self.received && has_room => {
                    self.received += frame.len() as u64;
                    self.inbox.push_back(frame);
                }
                ACK if offset <= self.sent => {
                    while self.acked < offset
                        && let Some(frame) = self.replay.pop_front()
                    {
                        self.acked += frame.len() as u64;
                        link.next = link.next.saturating_sub(1);
                    }
                    self.replay.shrink_to(4 + 2 * self.replay.len());
                }
                RESET => return Err(ErrorKind::ConnectionReset.into()),
                _ => return Err(ErrorKind::InvalidData.into()),
            }
        }

        if link.reading.is_empty() {
            // An idle connection holds no buffer.
            link.reading = BytesMut::new();
        }
        Ok(())
    }

    fn poll_deliver(
        &mut self,
        cx: &mut Context<'_>,
        socket: &mut (impl AsyncWrite + Unpin),
        mut link: Option<&mut Link>,
    ) -> Poll<()> {
        while let Some(frame) = self.inbox.front()
            && !self.has_write_failed
        {
            let kind = frame[0];
            let rest = &frame[HEADER_LEN + self.written..];
            if !rest.is_empty() {
                match ready!(Pin::new(&mut *socket).poll_write(cx, rest)) {
                    Ok(written @ 1..) => self.written += written,
                    Ok(0) | Err(_) => self.has_write_failed = true,
                }
                continue;
            }

            if kind == FIN {
                // Reading reports a failed socket.
                _ = ready!(Pin::new(&mut *socket).poll_shutdown(cx));
                self.has_delivered_fin = true;
            }

            self.delivered += frame.len() as u64;
            self.written = 0;
            self.inbox.pop_front();
            match &mut link {
                Some(link) if kind == DATA => {
                    link.ack_timer
                        .get_or_insert_with(|| Box::pin(sleep(ACK_DELAY)));
                }
                Some(link) => link.is_ack_due = true,
                None => {}
            }
        }

        self.inbox.shrink_to(4);
        Poll::Ready(())
    }

    fn poll_socket(
        &mut self,
        cx: &mut Context<'_>,
        socket: &mut (impl AsyncRead + Unpin),
        window: usize,
    ) -> Poll<io::Result<()>> {
        BUFFER.with_borrow_mut(|buffer| {
            while !self.has_read_fin && self.unacked() < window {
                let mut buffer = ReadBuf::new(&mut buffer[..CHUNK.min(window)]);
                ready!(Pin::new(&mut *socket).poll_read(cx, &mut buffer))?;
                let kind = match buffer.filled().len() {
                    0 if self.has_write_failed => {
                        return Poll::Ready(Err(ErrorKind::BrokenPipe.into()));
                    }
                    0 => FIN,
                    read if self.unacked() + read >= window / 4 => DATA_PUSH,
                    _ => DATA,
                };
                self.has_read_fin = kind == FIN;
                self.enqueue(kind, buffer.filled());
            }
            Poll::Ready(Ok(()))
        })
    }

    /// Writes pending frames. Ready once none is left or the stream is broken, which reading reports
    /// after the peer's last frames.
    pub(super) fn poll_send(&self, cx: &mut Context<'_>, link: &mut Link) -> Poll<()> {
        let expired = link
            .ack_timer
            .take_if(|timer| timer.as_mut().poll(cx).is_ready());
        link.is_ack_due |= expired.is_some();

        loop {
            if !link.writing.is_empty() {
                match ready!(Pin::new(&mut link.stream.send).poll_write(cx, &link.writing)) {
                    Ok(written @ 1..) => link.writing.advance(written),
                    Ok(0) | Err(_) => return Poll::Ready(()),
                }
            } else if std::mem::take(&mut link.is_ack_due) {
                link.writing = frame(ACK, self.delivered, &[]);
            } else if let Some(frame) = self.replay.get(link.next) {
                link.writing = frame.clone();
                link.next += 1;
            } else {
                link.writing = Bytes::new();
                return Poll::Ready(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use futures_util::FutureExt as _;
    use maelstrom_base::rng::Rng;
    use maelstrom_base::wire;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex, split};

    use super::*;

    fn links(capacity: usize) -> [Link; 2] {
        <[DuplexStream; 2]>::from(duplex(capacity)).map(|stream| {
            let (receive, send) = split(stream);
            let receive = Box::new(receive);
            let send = Box::new(send);
            Link::new(PeerStream { send, receive }, true)
        })
    }

    struct End {
        session: Session,
        socket: DuplexStream,
        application: DuplexStream,
        unsent: Bytes,
        got: Vec<u8>,
    }

    impl End {
        fn new(data: &Bytes) -> Self {
            let (socket, application) = duplex(5000);
            Self {
                session: Session::default(),
                socket,
                application,
                unsent: data.clone(),
                got: Vec::new(),
            }
        }

        async fn step(&mut self, link: &mut Link, reads: bool) -> Poll<io::Result<SessionEvent>> {
            tokio::task::yield_now().await;
            self.application.write_buf(&mut self.unsent).now_or_never();
            if self.unsent.is_empty() {
                self.application.shutdown().await.unwrap();
            }
            let cx = &mut Context::from_waker(Waker::noop());
            let event = self.session.poll(cx, &mut self.socket, Some(link), WINDOW);
            if reads {
                self.application.read_to_end(&mut self.got).now_or_never();
            }
            event
        }
    }

    fn random_bytes(rng: &mut Rng) -> Bytes {
        (0..WINDOW / 2)
            .flat_map(|_| rng.next_u64().to_le_bytes())
            .collect()
    }

    #[tokio::test]
    async fn interruptions_at_any_byte_lose_and_repeat_nothing() {
        let rng = &mut Rng::from_seed(1);
        let data = [random_bytes(rng), random_bytes(rng)];
        let mut ends = data.each_ref().map(End::new);
        let mut interruptions = 0;
        while !ends.iter().all(|end| end.session.is_complete()) {
            let mut links = links(1 << rng.below(15));
            for _ in 0..rng.below(30) {
                let side = rng.below(2) as usize;
                let event = ends[side].step(&mut links[side], true).await;
                assert!(!matches!(event, Poll::Ready(Err(_))), "{event:?}");
            }
            let upgraded = &mut ends[rng.below(2) as usize].session;
            *upgraded =
                wire::decode::<_, { 4 * WINDOW }>(&wire::encode(upgraded).unwrap()).unwrap();
            interruptions += 1;
            assert!(interruptions < 10_000, "no progress");
        }
        assert!(interruptions > 100);
        assert!(ends[0].got == data[1] && ends[1].got == data[0]);
    }

    #[tokio::test]
    async fn a_blocked_direction_is_bounded_and_does_not_block_the_other() {
        let data = random_bytes(&mut Rng::from_seed(1));
        let mut reader = End::new(&data);
        let mut blocked = End::new(&data);
        let [near, far] = &mut links(CHUNK);
        for _ in 0..1000 {
            assert!(reader.step(near, true).await.is_pending());
            assert!(blocked.step(far, false).await.is_pending());
        }
        assert!(reader.got == data);
        assert!((WINDOW..WINDOW + CHUNK).contains(&reader.session.unacked()));
    }

    #[tokio::test]
    async fn a_reset_or_a_gap_fails_after_the_preceding_data() {
        for last in [reset_frame(), frame(DATA, 99, b"late"), frame(ACK, 99, &[])] {
            let mut end = End::new(&Bytes::new());
            let [near, far] = &mut links(CHUNK);
            let bytes = [frame(DATA, 0, b"first"), last].concat();
            far.stream.send.write_all(&bytes).await.unwrap();
            assert!(matches!(end.step(near, true).await, Poll::Ready(Err(_))));
            assert_eq!(end.got, b"first");
        }
    }
}

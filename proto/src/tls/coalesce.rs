//! Joins the frames of a request into one packet.
//!
//! hyper flushes a request's headers, its body and its end separately. Each packet costs both sides a system call, and wakes
//! the server.

use std::{
    io, mem,
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, BufWriter, ReadBuf};

/// A flush lets the other ready tasks run first, for as long as they write more. It waits for no timer.
pub(super) struct Coalescing<S> {
    stream: BufWriter<S>,
    has_grown: bool,
    yields: u8,
}

/// So that a steady writer cannot delay the first bytes.
const MOST_YIELDS: u8 = 4;

impl<S: AsyncWrite> Coalescing<S> {
    pub(super) fn new(stream: S) -> Self {
        Self { stream: BufWriter::new(stream), has_grown: false, yields: 0 }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Coalescing<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Coalescing<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.has_grown = true;
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if mem::take(&mut self.has_grown) && self.yields < MOST_YIELDS {
            self.yields += 1;
            // Not `yield_now`: no other worker could take the task over if this one blocks.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
        self.yields = 0;
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test]
    async fn frames_leave_together_and_neither_a_steady_writer_nor_silence_holds_them() {
        let mut stream = Coalescing::new(Vec::<u8>::new());
        for frame in 0..=MOST_YIELDS {
            assert!(stream.stream.get_ref().is_empty());
            stream.write_u8(frame).await.unwrap();
            let flush = Pin::new(&mut stream).poll_flush(&mut Context::from_waker(Waker::noop()));
            assert_eq!(flush.is_ready(), frame == MOST_YIELDS);
        }
        stream.write_u8(9).await.unwrap();
        stream.flush().await.unwrap();
        assert_eq!(stream.stream.into_inner(), [0, 1, 2, 3, 4, 9]);
    }
}

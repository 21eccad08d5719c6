//! Encrypted messages over a TCP connection.

use std::{io, mem};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
};

use super::cipher::{Cipher, SessionKeys, TAG};

pub const MAX_MESSAGE: usize = u16::MAX as usize;

/// The encrypted length before each message.
const HEADER: usize = 2 + TAG;
/// Room for an HTLC and its signatures.
const READ_AHEAD: usize = 2048;

/// Splits a connection whose handshake is complete.
pub fn split(socket: TcpStream, keys: SessionKeys) -> (Reader, Writer) {
    let SessionKeys { sending, receiving, chaining } = keys;
    let (read, write) = socket.into_split();
    (
        Reader { socket: read, cipher: Cipher::new(chaining.clone(), receiving), unread: Vec::new(), length: None },
        Writer { socket: write, cipher: Cipher::new(chaining, sending), unsent: Vec::new() },
    )
}

pub struct Reader {
    socket: OwnedReadHalf,
    cipher: Cipher,
    unread: Vec<u8>,
    /// The length of the next message, once its header was read.
    length: Option<usize>,
}

impl Reader {
    /// The next message. This method is cancel safe.
    pub async fn read(&mut self) -> io::Result<Vec<u8>> {
        loop {
            let needed = self.length.map_or(HEADER, |length| length + TAG);
            while self.unread.len() < needed {
                let capacity = needed.max(READ_AHEAD);
                self.unread.shrink_to(capacity);
                self.unread.reserve_exact(capacity - self.unread.len());
                if self.socket.read_buf(&mut self.unread).await? == 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                // LDK holds back a small message until we have acknowledged the one before (Nagle's algorithm), and Linux
                // would delay that by 40 ms. It forgets this option, so we set it each time. A failure only costs time.
                let _ = self.socket.as_ref().set_quickack(true);
            }
            let text = self.cipher.decrypt(&[], &mut self.unread[..needed]).map(<[u8]>::to_vec);
            let text = text.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "a message is not authentic"))?;
            self.unread.drain(..needed);
            match self.length.take() {
                Some(_) => return Ok(text),
                None => self.length = Some(u16::from_be_bytes([text[0], text[1]]).into()),
            }
        }
    }
}

pub struct Writer {
    socket: OwnedWriteHalf,
    cipher: Cipher,
    unsent: Vec<u8>,
}

impl Writer {
    /// Encrypts a message. The next [`Self::flush`] sends it.
    pub fn push(&mut self, message: &[u8]) -> io::Result<()> {
        let length = u16::try_from(message.len()).map_err(|_| io::Error::other("a message exceeds 65535 bytes"))?;
        self.cipher.encrypt(&[], &length.to_be_bytes(), &mut self.unsent);
        self.cipher.encrypt(&[], message, &mut self.unsent);
        Ok(())
    }

    /// Cancelling this breaks the connection.
    pub async fn flush(&mut self) -> io::Result<()> {
        self.socket.write_all(&mem::take(&mut self.unsent)).await
    }

    pub async fn send(&mut self, message: &[u8]) -> io::Result<()> {
        self.push(message)?;
        self.flush().await
    }
}

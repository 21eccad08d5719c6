//! Simulates network latency between two programs on this machine, with a TCP proxy that delays all data.

use std::{
    io::{Read, Write},
    net::{Ipv4Addr, Shutdown, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::Result;

use crate::ports::Port;

/// A proxy, until it is dropped.
#[derive(Debug)]
pub(crate) struct Distance {
    port: Port,
    ended: Arc<AtomicBool>,
}

impl Distance {
    /// `server` is a port of the loopback interface. Each direction takes half of `round_trip`.
    pub(crate) fn to(server: u16, round_trip: Duration) -> Result<Self> {
        Self::varying(server, move |_| round_trip / 2)
    }

    /// `delay` says how long each piece of data takes, in either direction. None overtakes another.
    pub(crate) fn varying(server: u16, delay: impl Fn(&[u8]) -> Duration + Copy + Send + 'static) -> Result<Self> {
        let (port, ended) = (Port::lease()?, Arc::<AtomicBool>::default());
        let listener = TcpListener::bind(port.address())?;
        let stop = Arc::clone(&ended);
        // Threads, because tokio's timers count in whole milliseconds.
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                if stop.load(Ordering::Relaxed) {
                    return;
                }
                // If the server does not listen, this closes the client's connection.
                let _ = relay(client, server, delay);
            }
        });
        Ok(Self { port, ended })
    }

    pub(crate) fn port(&self) -> u16 {
        self.port.number()
    }
}

impl Drop for Distance {
    fn drop(&mut self) {
        self.ended.store(true, Ordering::Relaxed);
        // Wakes the listener.
        let _ = TcpStream::connect(self.port.address());
    }
}

fn relay(
    client: TcpStream,
    server: u16,
    delay: impl Fn(&[u8]) -> Duration + Copy + Send + 'static,
) -> std::io::Result<()> {
    let server = TcpStream::connect((Ipv4Addr::LOCALHOST, server))?;
    for stream in [&client, &server] {
        stream.set_nodelay(true)?;
    }
    let (back, answers) = (client.try_clone()?, server.try_clone()?);
    thread::spawn(move || carry(client, server, delay));
    thread::spawn(move || carry(answers, back, delay));
    Ok(())
}

/// Copies everything until one side closes its connection.
fn carry(mut from: TcpStream, mut to: TcpStream, delay: impl Fn(&[u8]) -> Duration) {
    let (under_way, arriving) = mpsc::channel::<(Instant, Vec<u8>)>();
    thread::spawn(move || {
        for (due, bytes) in arriving {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if to.write_all(&bytes).is_err() {
                break;
            }
        }
        // An error means that it is closed already.
        let _ = to.shutdown(Shutdown::Write);
    });
    let mut buffer = vec![0; 64 * 1024];
    while let Ok(length @ 1..) = from.read(&mut buffer) {
        if under_way.send((Instant::now() + delay(&buffer[..length]), buffer[..length].to_vec())).is_err() {
            break;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_takes_the_round_trip_and_arrives_unaltered() {
        const ROUND_TRIP: Duration = Duration::from_millis(20);
        let server = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let distance = Distance::to(server.local_addr().unwrap().port(), ROUND_TRIP).unwrap();
        thread::spawn(move || {
            let (mut stream, _) = server.accept().unwrap();
            let mut question = [0; 4];
            stream.read_exact(&mut question).unwrap();
            stream.write_all(&question).unwrap();
        });
        let mut client = TcpStream::connect((Ipv4Addr::LOCALHOST, distance.port())).unwrap();
        let asked = Instant::now();
        client.write_all(b"ping").unwrap();
        let mut answer = Vec::new();
        client.read_to_end(&mut answer).unwrap();
        assert!(asked.elapsed() >= ROUND_TRIP, "{:?}", asked.elapsed());
        assert_eq!(answer, b"ping");
    }
}

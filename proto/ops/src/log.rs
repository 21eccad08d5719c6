//! Writes to stderr without waiting for its reader.
//!
//! Stderr is usually a pipe or a socket, and a write blocks while its reader hangs. So lines go into a queue, and one
//! thread writes them. A full queue drops its oldest lines, because the newest say why a program has ended.
//!
//! A program that has called [`crate::telemetry::start`] must use [`line()`] instead of `eprintln!`, and [`flush`]
//! before it aborts.

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    collections::VecDeque,
    fmt::Display,
    io::{self, Write},
    panic::{self, PanicHookInfo},
    sync::{Arc, OnceLock},
    thread,
    time::Duration,
};

use parking_lot::{Condvar, Mutex, MutexGuard};
use prometheus_client::{metrics::counter::Counter, registry::Registry};

const MAX_QUEUED_BYTES: usize = 1 << 20;
/// A reader that hangs delays an exit, and so perhaps a takeover, by this long.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

static STDERR: OnceLock<Arc<Queue>> = OnceLock::new();

/// Prints a line as it is, without a time or a level.
pub fn line(text: impl Display) {
    // If this fails, there is nowhere left to report it.
    let _ = Writer.write_all(format!("{text}\n").as_bytes());
}

/// Prints why the program ends, and [flushes](flush).
pub fn last_line(text: impl Display) {
    line(text);
    flush();
}

/// Waits until all lines so far are written, but at most for a second.
pub fn flush() {
    if let Some(queue) = STDERR.get() {
        queue.flush(FLUSH_TIMEOUT);
    }
}

/// Adds the count of lost lines to a program's metrics, if its log has started.
pub fn register_metrics(registry: &mut Registry) {
    if let Some(queue) = STDERR.get() {
        registry.register("log_lines_dropped", "Log lines that stderr did not take", queue.dropped.clone());
    }
}

/// Starts the thread that writes, and sends the reports of panics through it too.
pub(crate) fn start() -> io::Result<()> {
    STDERR.set(Queue::start(io::stderr())?).map_err(|_| io::Error::other("it runs already"))?;
    panic::set_hook(Box::new(report_panic));
    Ok(())
}

fn report_panic(info: &PanicHookInfo<'_>) {
    line(format_args!("thread '{}' {info}", thread::current().name().unwrap_or("<unnamed>")));
    let backtrace = Backtrace::capture();
    if backtrace.status() == BacktraceStatus::Captured {
        line(backtrace);
    }
    flush();
}

/// Takes one whole line in each write. Before [`start`], it writes to stderr directly.
pub(crate) struct Writer;

impl Write for Writer {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        match STDERR.get() {
            Some(queue) => queue.push(line.to_vec()),
            None => io::stderr().write_all(line)?,
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[derive(Default)]
struct Queue {
    state: Mutex<State>,
    pushed: Condvar,
    written: Condvar,
    dropped: Counter,
}

impl Queue {
    fn start(out: impl Write + Send + 'static) -> io::Result<Arc<Self>> {
        let queue = Arc::new(Self::default());
        let writer = queue.clone();
        // The watchdog ignores the thread of this name.
        thread::Builder::new().name("log".into()).spawn(move || writer.keep_writing(out))?;
        Ok(queue)
    }

    fn push(&self, line: Vec<u8>) {
        let mut state = self.state();
        while state.bytes + line.len() > MAX_QUEUED_BYTES && state.pop().is_some() {
            self.dropped.inc();
        }
        let number = state.last_pushed + 1;
        state.last_pushed = number;
        state.bytes += line.len();
        state.lines.push_back((number, line));
        drop(state);
        self.pushed.notify_one();
    }

    fn flush(&self, timeout: Duration) {
        let mut state = self.state();
        let last = state.last_pushed;
        self.written.wait_while_for(&mut state, |it| it.last_written < last && !it.is_stuck, timeout);
        state.is_stuck |= state.last_written < last;
    }

    fn keep_writing(&self, mut out: impl Write) {
        let mut reported = 0;
        loop {
            let (number, line) = self.wait_for_line();
            let is_written = out.write_all(&line).is_ok();
            if !is_written {
                self.dropped.inc();
            }
            let mut state = self.state();
            state.last_written = number;
            state.is_stuck = false;
            let has_caught_up = is_written && state.lines.is_empty();
            drop(state);
            self.written.notify_all();
            let unreported = self.dropped.get() - reported;
            if has_caught_up && unreported > 0 {
                tracing::warn!(lines = unreported, "dropped log lines that stderr did not take: check its reader");
                reported += unreported;
            }
        }
    }

    fn wait_for_line(&self) -> (u64, Vec<u8>) {
        let mut state = self.state();
        loop {
            match state.pop() {
                Some(next) => return next,
                None => self.pushed.wait(&mut state),
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

#[derive(Default)]
struct State {
    /// Each line has a number, and an allocation of its own, so that an allocator can wipe it once it is written.
    lines: VecDeque<(u64, Vec<u8>)>,
    bytes: usize,
    last_pushed: u64,
    last_written: u64,
    /// A flush has timed out, and nothing was written since. Further flushes would only add to the delay.
    is_stuck: bool,
}

impl State {
    fn pop(&mut self) -> Option<(u64, Vec<u8>)> {
        self.lines.pop_front().inspect(|(_, line)| self.bytes -= line.len())
    }
}

#[cfg(test)]
mod tests;

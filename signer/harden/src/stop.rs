//! Keeps the process from ending while it writes to a token.
//!
//! SoftHSM empties and rewrites its token's file at every login, so a process that ends in between destroys all keys.
//! Code that writes to a token therefore calls [`delay`], and a signal takes effect when that write is complete.
//!
//! The thread that handles signals starts at the first use. So it is confined like the thread that uses the token.

use std::{fs, io, mem, thread, time::Duration};

use parking_lot::{Condvar, Mutex, MutexGuard};
use signal_hook::{
    consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM},
    iterator::Signals,
    low_level::{emulate_default_handler, signal_name},
};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

/// A token that hangs must not make the process unstoppable.
const LONGEST_DELAY: Duration = Duration::from_secs(10);

static STATE: Mutex<State> = Mutex::new(State { handles_signals: false, writes: 0, requests: None });
static WRITE_ENDED: Condvar = Condvar::new();

struct State {
    handles_signals: bool,
    writes: usize,
    requests: Option<UnboundedSender<&'static str>>,
}

/// Delays the end of the process until the result is dropped.
pub fn delay() -> io::Result<Delay> {
    handle_signals()?.writes += 1;
    Ok(Delay(()))
}

#[must_use]
pub struct Delay(());

impl Drop for Delay {
    fn drop(&mut self) {
        lock().writes -= 1;
        WRITE_ENDED.notify_all();
    }
}

/// Lets the caller shut down gracefully. While the receiver exists, it gets the names of the signals, and they do not
/// end the process.
pub fn requests() -> io::Result<UnboundedReceiver<&'static str>> {
    let (sender, receiver) = unbounded_channel();
    handle_signals()?.requests = Some(sender);
    Ok(receiver)
}

/// Waits for the writes in progress, and blocks all later ones. The process must end next.
pub fn prepare_exit() {
    let mut state = lock();
    WRITE_ENDED.wait_while_for(&mut state, |state| state.writes > 0, LONGEST_DELAY);
    mem::forget(state);
}

fn handle_signals() -> io::Result<MutexGuard<'static, State>> {
    let mut state = lock();
    if !state.handles_signals {
        let of_terminal = [SIGHUP, SIGQUIT].into_iter().filter(|signal| !is_ignored(*signal));
        let mut signals = Signals::new(of_terminal.chain([SIGTERM, SIGINT]))?;
        thread::Builder::new().name("signals".into()).spawn(move || signals.forever().for_each(obey))?;
        state.handles_signals = true;
    }
    Ok(state)
}

fn obey(signal: i32) {
    let name = signal_name(signal).unwrap_or_default();
    let is_passed_on = lock().requests.as_ref().is_some_and(|requests| requests.send(name).is_ok());
    if !is_passed_on {
        prepare_exit();
        // This returns only for a signal that it does not know.
        let _ = emulate_default_handler(signal);
    }
}

/// Whether the parent has told this process to ignore `signal`, as `nohup` does.
fn is_ignored(signal: i32) -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.is_some_and(|mask| mask & (1 << (signal - 1)) != 0)
}

fn lock() -> MutexGuard<'static, State> {
    STATE.lock()
}

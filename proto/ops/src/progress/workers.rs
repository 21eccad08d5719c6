//! Knows which thread runs each worker of a runtime, because Tokio's metrics only number them.

use std::{collections::HashMap, io, sync::LazyLock};

use parking_lot::Mutex;
use tokio::runtime::{self, Builder, Handle, Runtime};

use super::threads::{self, ThreadId};

type Worker = (runtime::Id, usize);

static THREADS: LazyLock<Mutex<HashMap<Worker, ThreadId>>> = LazyLock::new(Mutex::default);

/// Builds a runtime in which the watchdog finds a blocked worker however busy the others are. Its tasks must not call
/// `block_in_place`, which moves a worker to another thread.
pub fn new_runtime() -> io::Result<Runtime> {
    thread_local! {
        static REGISTERED: () = register();
    }
    // At its start, a thread is no worker yet.
    Builder::new_multi_thread().enable_all().on_thread_park(|| REGISTERED.with(|()| ())).build()
}

/// Returns the thread of a worker of [`new_runtime`], once that worker has been idle.
pub(super) fn thread(runtime: runtime::Id, index: usize) -> Option<ThreadId> {
    THREADS.lock().get(&(runtime, index)).copied()
}

fn register() {
    if let (Some(index), Some(thread)) = (runtime::worker_index(), threads::current()) {
        THREADS.lock().insert((Handle::current().id(), index), thread);
    }
}

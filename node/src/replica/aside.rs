//! A separate thread for tasks that must go on while all other threads wait inside LDK.

use std::io;

use tokio::{
    runtime::{Builder, Handle, Runtime},
    task::JoinHandle,
};

/// Tokio polls sockets and timers on whichever thread of a runtime was idle last. If that thread then waits for a lock that LDK
/// holds during a call to the signer, no task of that runtime wakes up, however many threads it has. Health checks and
/// heartbeats must work just then, so they run here.
#[derive(Debug)]
pub struct Aside {
    runtime: Option<Runtime>,
    handle: Handle,
}

impl Aside {
    pub fn start(name: &'static str) -> io::Result<Self> {
        let runtime = Builder::new_multi_thread().worker_threads(1).thread_name(name).enable_all().build()?;
        holdfast_ops::progress::watch_runtime(name, runtime.handle());
        Ok(Self { handle: runtime.handle().clone(), runtime: Some(runtime) })
    }

    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    pub fn spawn<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        self.handle.spawn(task)
    }
}

impl Drop for Aside {
    fn drop(&mut self) {
        // `Runtime::drop` blocks, and panics inside another runtime.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

//! Makes a program slow, or stalls it in one place, while the rest of it keeps running. Tracing a program needs root.

use std::{
    any::Any,
    fs::{self, File},
    io::{self, PipeWriter, Read, Write},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc::{self, RecvTimeoutError},
    },
    thread,
    time::Duration,
};

use anyhow::{Context, Result};
use holdfast_local::{
    Host,
    process::{Launch, Process},
};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use crate::PROMPT;

/// A fault that lasts until this value is dropped.
#[must_use]
pub struct Stall {
    _cause: Box<dyn Any>,
}

impl Stall {
    /// Stops the oldest thread whose name begins with `name`, wherever it is, and with the locks that it holds.
    pub async fn thread(process: &Process, name: &str) -> Result<Self> {
        Self::nth_thread(process, name, 0).await
    }

    /// Stops all workers of a default Tokio runtime. Its threads for blocking work have the same name, but are younger.
    pub async fn workers(process: &Process) -> Result<Self> {
        let mut stalls = Vec::new();
        for index in 0..thread::available_parallelism()?.get() {
            stalls.push(Self::nth_thread(process, "tokio", index).await?);
        }
        Ok(Self { _cause: Box::new(stalls) })
    }

    async fn nth_thread(process: &Process, name: &str, index: usize) -> Result<Self> {
        const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/local/scripts/stalls/stop_thread.py");
        let threads = fs::read_dir(format!("/proc/{}/task", pid(process)?))?.flatten();
        let mut named =
            threads.filter(|it| fs::read_to_string(it.path().join("comm")).is_ok_and(|it| it.starts_with(name)));
        let id = named.nth(index).with_context(|| format!("{} has no thread {name}", process.name()))?.file_name();
        Self::traced(Launch::new("python3", [SCRIPT, &*id.to_string_lossy()])).await
    }

    /// Keeps these processes and their new children waiting whenever they flush a file to the disk.
    pub async fn disk(pids: &[u32]) -> Result<Self> {
        let options = ["-f", "-o/dev/null", "--trace=fsync,fdatasync", "--inject=fsync,fdatasync:delay_enter=1000s"];
        let mut launch = Launch::new("strace", options);
        launch.arguments.extend(pids.iter().map(|pid| format!("-p{pid}")));
        Self::traced(launch).await
    }

    /// Delays each new connection that another isolated host opens to this one. [`Host::mend_network`] must follow.
    pub async fn connections(host: &Host, delay: Duration) -> Result<Self> {
        const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/local/scripts/stalls/slow_connections.py");
        let seconds = delay.as_secs_f32().to_string();
        Self::traced(host.launch(Launch::new("python3", [SCRIPT, &seconds, Host::NETWORK]))).await
    }

    /// Stops the process again and again, each time for longer. After six seconds, it runs for a fifth of the time.
    pub fn slow_down(process: &Process) -> Result<Self> {
        let pid = Pid::from_raw(pid(process)?.try_into()?).context("a process id")?;
        // Unlike an id, this never comes to mean another process. A signal fails only if the process has ended.
        let process = pidfd_open(pid, PidfdFlags::empty())?;
        let (running, dropped) = mpsc::channel::<()>();
        thread::spawn(move || {
            for stopped_ms in (1..).map(|round: u64| (20 * round).min(320)) {
                let _ = pidfd_send_signal(&process, Signal::STOP);
                thread::sleep(Duration::from_millis(stopped_ms));
                let _ = pidfd_send_signal(&process, Signal::CONT);
                if dropped.recv_timeout(Duration::from_millis(400 - stopped_ms)) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
        });
        Ok(Self { _cause: Box::new(running) })
    }

    async fn traced(launch: Launch) -> Result<Self> {
        let logs = tempfile::tempdir()?;
        let tracer = Process::new("the tracer", launch, logs.path());
        tracer.start()?;
        tracer.logged("attached", PROMPT).await?;
        Ok(Self { _cause: Box::new((tracer, logs)) })
    }
}

/// A pipe between a program and its log file, with a reader that can stall like a hung journald.
pub struct LogPipe {
    input: PipeWriter,
    is_stalled: Arc<AtomicBool>,
}

impl LogPipe {
    /// The program uses the pipe from its next start on.
    pub fn insert(process: &Process) -> Result<Self> {
        let (mut output, input) = io::pipe()?;
        process.redirect(input.try_clone()?.into());
        let mut file = File::options().create(true).append(true).open(process.log())?;
        let is_stalled = Arc::<AtomicBool>::default();
        let must_wait = is_stalled.clone();
        thread::spawn(move || -> io::Result<()> {
            let mut buffer = [0; 4096];
            while let length @ 1.. = output.read(&mut buffer)? {
                buffer[..length].split(|byte| *byte == 0).try_for_each(|text| file.write_all(text))?;
                while must_wait.load(Ordering::Relaxed) {
                    thread::sleep(Duration::from_millis(50));
                }
            }
            Ok(())
        });
        Ok(Self { input, is_stalled })
    }

    /// Stops reading, and fills the pipe with zeros, which never reach the file.
    pub fn stall(&self) -> Result<Stall> {
        self.is_stalled.store(true, Ordering::Relaxed);
        let mut input = self.input.try_clone()?;
        thread::spawn(move || input.write_all(&vec![0; 2 << 20]));
        Ok(Stall { _cause: Box::new(ClearOnDrop(self.is_stalled.clone())) })
    }
}

struct ClearOnDrop(Arc<AtomicBool>);

impl Drop for ClearOnDrop {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

fn pid(process: &Process) -> Result<u32> {
    process.pid().with_context(|| format!("{} does not run", process.name()))
}

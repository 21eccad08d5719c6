//! A program that tests start, stop, freeze and kill. It ends with the process that started it, even if that is killed.

use std::{
    fmt,
    fs::{self, File, OpenOptions},
    io::{Read, Seek, SeekFrom},
    os::{fd::OwnedFd, unix::process::CommandExt},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    sync::{OnceLock, mpsc},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use parking_lot::{Mutex, MutexGuard};
use rustix::process::{Pid, Signal};

use crate::wait::{Probe, unanswered, wait_for};

/// A program with its arguments, its log and, while it runs, its process.
pub struct Process {
    name: String,
    launch: Launch,
    log: PathBuf,
    redirected: OnceLock<OwnedFd>,
    child: Mutex<Option<Child>>,
}

/// A command line, and the user to run it as.
#[derive(Clone, Debug)]
pub struct Launch {
    pub program: PathBuf,
    pub arguments: Vec<String>,
    pub environment: Vec<(String, String)>,
    /// If we are root, run as this user.
    pub unprivileged_user: Option<&'static str>,
}

impl Process {
    /// Does not start it yet. Its output is appended to `<logs>/<name>.log`.
    pub fn new(name: &str, launch: Launch, logs: &Path) -> Self {
        let log = logs.join(format!("{name}.log"));
        Self { name: name.to_owned(), launch, log, redirected: OnceLock::new(), child: Mutex::new(None) }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn log(&self) -> &Path {
        &self.log
    }

    pub fn launch(&self) -> &Launch {
        &self.launch
    }

    /// From its next start on, its output goes here instead of to its log. Only the first call counts.
    pub fn redirect(&self, output: OwnedFd) {
        self.redirected.get_or_init(|| output);
    }

    pub fn start(&self) -> Result<()> {
        let mut child = self.child();
        if let Some(running) = child.as_mut()
            && running.try_wait()?.is_none()
        {
            bail!("{} is already running", self.name);
        }
        let output = match self.redirected.get() {
            Some(output) => output.try_clone()?,
            None => OpenOptions::new().create(true).append(true).open(&self.log)?.into(),
        };
        let mut command = self.launch.command();
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        let started = child.insert(spawn(command).with_context(|| format!("starting {}", self.name))?);
        crate::delays::include(&self.name, started.id());
        Ok(())
    }

    /// The process id, unless it was never started or was killed.
    pub fn pid(&self) -> Option<u32> {
        self.child().as_ref().map(Child::id).inspect(|pid| crate::delays::spare(*pid))
    }

    /// Its exit status, or `None` while it runs.
    pub fn exited(&self) -> Result<Option<ExitStatus>> {
        match self.child().as_mut() {
            Some(child) => Ok(child.try_wait()?),
            None => bail!("{} was not started", self.name),
        }
    }

    pub fn is_running(&self) -> bool {
        matches!(self.exited(), Ok(None))
    }

    pub fn signal(&self, signal: Signal) -> Result<()> {
        let mut child = self.child();
        let child = child.as_mut().ok_or_else(|| anyhow!("{} was not started", self.name))?;
        if let Some(status) = child.try_wait()? {
            bail!("{} has ended already ({status})", self.name);
        }
        crate::delays::spare(child.id());
        let pid = i32::try_from(child.id()).ok().and_then(Pid::from_raw).ok_or_else(|| anyhow!("not a process id"))?;
        // While we hold the lock nobody reaps the child, so its id cannot belong to another process.
        rustix::process::kill_process(pid, signal).with_context(|| format!("signalling {}", self.name))
    }

    /// `SIGKILL`. Returns when the process has ended.
    pub fn kill(&self) -> Result<()> {
        if let Some(mut child) = self.child().take() {
            child.kill()?;
            crate::delays::spare(child.id());
            child.wait()?;
        }
        Ok(())
    }

    pub fn freeze(&self) -> Result<()> {
        self.signal(Signal::STOP)
    }

    pub fn thaw(&self) -> Result<()> {
        self.signal(Signal::CONT)
    }

    /// Sends `signal`, and `SIGKILL` if the process still runs at the deadline.
    pub fn stop(&self, signal: Signal, deadline: Duration) -> Result<()> {
        if !self.is_running() {
            return Ok(());
        }
        self.signal(signal)?;
        match self.wait_exit(deadline) {
            Ok(_) => Ok(()),
            Err(_) => self.kill(),
        }
    }

    /// Waits until `probe` says that the program is ready. Stops waiting if the program ends.
    pub async fn ready(&self, deadline: Duration, mut probe: impl AsyncFnMut() -> Result<Probe<()>>) -> Result<()> {
        wait_for(&format!("{} to be ready", self.name), deadline, async || {
            ensure!(self.is_running(), "it ended:\n{}", self.log_tail(10));
            // A program that is starting promises nothing yet.
            probe().await.map_err(unanswered)
        })
        .await
    }

    /// Waits until the log has a line with `text`, and returns the newest. A program writes its log a moment after it acts.
    pub async fn logged(&self, text: &str, deadline: Duration) -> Result<String> {
        wait_for(&format!("{} to log `{text}`", self.name), deadline, async || {
            let log = String::from_utf8_lossy(&fs::read(&self.log)?).into_owned();
            let line = log.lines().rfind(|line| line.contains(text));
            Ok(line.map_or_else(|| Probe::Waiting(self.log_tail(3)), |line| Probe::Ready(line.to_owned())))
        })
        .await
    }

    pub fn wait_exit(&self, deadline: Duration) -> Result<ExitStatus> {
        let end = Instant::now() + deadline;
        loop {
            if let Some(status) = self.exited()? {
                return Ok(status);
            }
            if Instant::now() > end {
                bail!("{} is still running after {deadline:?}", self.name);
            }
            thread::sleep(Duration::from_millis(5));
        }
    }

    /// The last lines of its log.
    pub fn log_tail(&self, lines: usize) -> String {
        tail(&self.log, lines)
    }

    fn child(&self) -> MutexGuard<'_, Option<Child>> {
        self.child.lock()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // An error means that it has ended already.
        let _ = self.kill();
    }
}

impl fmt::Debug for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Process").field("name", &self.name).field("pid", &self.pid()).finish_non_exhaustive()
    }
}

impl Launch {
    pub fn new(program: impl Into<PathBuf>, arguments: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self {
            program: program.into(),
            arguments: arguments.into_iter().map(Into::into).collect(),
            environment: Vec::new(),
            unprivileged_user: None,
        }
    }

    pub fn env(mut self, name: &str, value: impl Into<String>) -> Self {
        self.environment.push((name.to_owned(), value.into()));
        self
    }

    pub fn unprivileged(mut self, user: &'static str) -> Self {
        self.unprivileged_user = Some(user);
        self
    }

    /// The same command line, as the last arguments of `wrapper`.
    pub(crate) fn behind<'a>(self, wrapper: &str, options: impl IntoIterator<Item = &'a str>) -> Self {
        let program = self.program.display().to_string();
        let arguments = options.into_iter().map(str::to_owned).chain([program]).chain(self.arguments).collect();
        Self { program: wrapper.into(), arguments, ..self }
    }

    /// Runs it to its end and returns its output. If it fails, the error contains what it wrote to stderr.
    pub fn run(&self) -> Result<String> {
        let mut command = self.command();
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let shown = self.program.display();
        let output = spawn(command).and_then(Child::wait_with_output).with_context(|| format!("running {shown}"))?;
        if !output.status.success() {
            let said = String::from_utf8_lossy(&output.stderr);
            bail!("{shown} {}: {}\n{}", self.arguments.join(" "), output.status, said.trim());
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// `setpriv` has the kernel kill the program when the thread that started it ends, see [`spawn`].
    fn command(&self) -> Command {
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "SIGKILL"]);
        if let Some(user) = self.unprivileged_user
            && rustix::process::geteuid().is_root()
        {
            command.args(["--reuid", user, "--regid", user, "--clear-groups"]);
        }
        command.arg("--").arg(&self.program).args(&self.arguments).envs(self.environment.iter().cloned());
        // Every user may enter `/`. A process group of its own keeps Ctrl-C from reaching the program: the parent ends
        // everything in order.
        command.current_dir("/").process_group(0);
        command
    }
}

/// Spawns on one thread that lives as long as this process. The kernel sends the parent-death signal when the *thread*
/// that spawned a child ends, and test threads end with their test.
fn spawn(command: Command) -> std::io::Result<Child> {
    type Job = (Command, mpsc::Sender<std::io::Result<Child>>);
    static LAUNCHER: OnceLock<mpsc::Sender<Job>> = OnceLock::new();

    let launcher = LAUNCHER.get_or_init(|| {
        let (jobs, queue) = mpsc::channel::<Job>();
        thread::spawn(move || {
            for (mut command, reply) in queue {
                // The caller is gone, so nobody would ever end its child.
                if let Err(mpsc::SendError(Ok(mut child))) = reply.send(command.spawn()) {
                    let _ = child.kill();
                }
            }
        });
        jobs
    });
    let (reply, answer) = mpsc::channel();
    let gone = || std::io::Error::other("the thread that starts programs has ended");
    launcher.send((command, reply)).map_err(|_| gone())?;
    answer.recv().map_err(|_| gone())?
}

/// The last lines of a file, or why they cannot be read.
pub fn tail(path: &Path, lines: usize) -> String {
    const WINDOW: u64 = 64 * 1024;
    let read = || -> std::io::Result<String> {
        let mut file = File::open(path)?;
        let length = fs::metadata(path)?.len();
        file.seek(SeekFrom::Start(length.saturating_sub(WINDOW)))?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    };
    match read() {
        Ok(text) => {
            let all: Vec<&str> = text.lines().collect();
            all[all.len().saturating_sub(lines)..].join("\n")
        }
        Err(error) => format!("({}: {error})", path.display()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sleeper(logs: &Path) -> Process {
        Process::new("sleeper", Launch::new("sh", ["-c", "echo started; exec sleep 600"]), logs)
    }

    #[test]
    fn a_process_is_started_stopped_and_started_again() {
        let folder = tempfile::tempdir().unwrap();
        let process = sleeper(folder.path());
        for _ in 0..2 {
            process.start().unwrap();
            assert!(process.start().is_err(), "it is already running");
            process.freeze().unwrap();
            process.thaw().unwrap();
            process.stop(Signal::TERM, Duration::from_secs(5)).unwrap();
            assert!(!process.is_running());
        }
    }

    #[test]
    fn a_frozen_process_can_be_killed() {
        let folder = tempfile::tempdir().unwrap();
        let process = sleeper(folder.path());
        process.start().unwrap();
        process.freeze().unwrap();
        process.kill().unwrap();
        assert!(!process.is_running());
    }

    #[test]
    fn children_outlive_the_thread_that_asked_for_them() {
        let folder = tempfile::tempdir().unwrap();
        let process = sleeper(folder.path());
        thread::scope(|scope| scope.spawn(|| process.start().unwrap()).join().unwrap());
        assert!(process.wait_exit(Duration::from_millis(200)).is_err(), "{:?}", process.exited());
    }

    /// The test below runs this one as a process, which starts a child and waits to be killed.
    #[test]
    #[ignore = "a part of children_end_with_a_killed_parent"]
    fn parent_to_be_killed() {
        let folder =
            PathBuf::from(std::env::var_os("HOLDFAST_TEST_FOLDER").expect("children_end_with_a_killed_parent sets it"));
        let process = sleeper(&folder);
        process.start().unwrap();
        fs::write(folder.join("pid.new"), process.pid().unwrap().to_string()).unwrap();
        fs::rename(folder.join("pid.new"), folder.join("pid")).unwrap();
        thread::sleep(Duration::from_secs(600));
    }

    #[test]
    fn children_end_with_a_killed_parent() {
        let folder = tempfile::tempdir().unwrap();
        let mut parent = Command::new(std::env::current_exe().unwrap())
            .args(["--ignored", "--exact", "system::process::tests::parent_to_be_killed"])
            .env("HOLDFAST_TEST_FOLDER", folder.path())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        let await_condition = |what: &str, condition: &dyn Fn() -> bool| {
            let end = Instant::now() + Duration::from_secs(20);
            while !condition() {
                assert!(Instant::now() < end, "{what}");
                thread::sleep(Duration::from_millis(10));
            }
        };
        let pid_file = folder.path().join("pid");
        await_condition("the child was not started", &|| pid_file.exists());
        let proc = PathBuf::from("/proc").join(fs::read_to_string(&pid_file).unwrap());
        // Until then, `setpriv` may not have asked for the signal.
        await_condition("the child did not run", &|| fs::read_to_string(proc.join("comm")).unwrap() == "sleep\n");
        parent.kill().unwrap();
        parent.wait().unwrap();
        // A zombie has ended too: its new parent may not have reaped it yet.
        await_condition("the child outlived its parent", &|| match fs::read_to_string(proc.join("stat")) {
            Ok(stat) => stat.contains(") Z "),
            Err(_) => true,
        });
    }
}

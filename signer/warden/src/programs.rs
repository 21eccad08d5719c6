//! Starts the signer's commands and `age`, and passes on what they print.

use std::{
    env, io,
    path::{Path, PathBuf},
    process::Stdio,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use holdfast_ops::exit::Exit;
use holdfast_proto::error::Error;
use holdfast_sealed::v1::{self, output::What};
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncWriteExt, BufReader},
    process::Command,
    sync::mpsc,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use zeroize::Zeroizing;

use crate::machine::internal;

/// A caller who reads nothing for this long gets no more. A rescue must not wait for them.
const READER_TIMEOUT: Duration = Duration::from_secs(30);

pub type Outputs = ReceiverStream<Result<v1::Output, Status>>;

/// The caller of a command, who may leave.
pub struct Listener {
    sender: mpsc::Sender<Result<v1::Output, Status>>,
    is_gone: AtomicBool,
}

impl Listener {
    pub fn new() -> (Self, Outputs) {
        let (sender, receiver) = mpsc::channel(256);
        (Self { sender, is_gone: AtomicBool::new(false) }, ReceiverStream::new(receiver))
    }

    pub async fn tell(&self, what: What) {
        self.send(Ok(v1::Output { what: Some(what) })).await;
    }

    /// A stream without an exit code or an error was cut short.
    pub async fn end(self, result: Result<u32, Error>) {
        self.send(result.map(|code| v1::Output { what: Some(What::Exit(code)) }).map_err(Status::from)).await;
    }

    async fn send(&self, item: Result<v1::Output, Status>) {
        if !self.is_gone.load(Ordering::Relaxed) && self.sender.send_timeout(item, READER_TIMEOUT).await.is_err() {
            self.is_gone.store(true, Ordering::Relaxed);
        }
    }
}

#[derive(Clone)]
pub struct Programs {
    signer: PathBuf,
    config: PathBuf,
    scratch: PathBuf,
}

impl Programs {
    /// The signer is beside this program.
    pub fn new(config: &Path, scratch: &Path) -> io::Result<Self> {
        let signer = env::current_exe()?.with_file_name("holdfast-signer");
        Ok(Self { signer, config: config.to_owned(), scratch: scratch.to_owned() })
    }

    /// A command of the signer. Give each value from a caller as `--name=value`, so that it can be no other option.
    pub fn signer(&self, words: &[&str]) -> Command {
        let mut command = Command::new(&self.signer);
        command.args(words).arg("--config").arg(&self.config);
        command.env_remove("NOTIFY_SOCKET").stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    /// Runs one to its end, and returns its exit code.
    pub async fn run(&self, words: &[&str], listener: &Listener) -> Result<u32, Error> {
        let mut child = self.signer(words).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().map_err(internal)?;
        tokio::join!(
            each_line(child.stdout.take(), |line| listener.tell(What::Line(line))),
            each_line(child.stderr.take(), |line| listener.tell(What::Remark(line))),
        );
        Ok(child.wait().await.map_err(internal)?.code().map_or(Exit::Software as u32, i32::unsigned_abs))
    }

    /// A folder in memory, which goes when it is dropped.
    pub fn folder(&self) -> Result<TempDir, Error> {
        TempDir::new_in(&self.scratch).map_err(internal)
    }

    /// Writes a new key of `age` to a file, and returns its public half.
    pub async fn new_recipient(&self, identity: &Path) -> Result<String, Error> {
        let key = output_of(&mut Command::new("age-keygen"), &[]).await?;
        holdfast_signer::private_file::replace(identity, &key).map_err(internal)?;
        let recipient = output_of(Command::new("age-keygen").arg("-y"), &key).await?;
        Ok(String::from_utf8_lossy(&recipient).trim().to_owned())
    }
}

pub async fn encrypt(recipient: &str, secret: &[u8]) -> Result<Vec<u8>, Error> {
    Ok(output_of(Command::new("age").arg("--armor").arg(format!("--recipient={recipient}")), secret).await?.to_vec())
}

pub async fn decrypt(identity: &Path, encrypted: &[u8]) -> Result<Zeroizing<Vec<u8>>, Error> {
    output_of(Command::new("age").arg("--decrypt").arg("--identity").arg(identity), encrypted).await
}

/// Runs a program that must succeed.
pub async fn output_of(command: &mut Command, input: &[u8]) -> Result<Zeroizing<Vec<u8>>, Error> {
    let name = command.as_std().get_program().display().to_string();
    let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = piped.spawn().map_err(|error| internal(format!("{name}: {error}")))?;
    let stdin = child.stdin.take();
    // If it does not read its input, its exit code says why.
    let (_, output) = tokio::join!(async move { stdin?.write_all(input).await.ok() }, child.wait_with_output());
    match output.map_err(internal)? {
        output if output.status.success() => Ok(Zeroizing::new(output.stdout)),
        output => Err(internal(format!("{name}: {}", String::from_utf8_lossy(&output.stderr).trim()))),
    }
}

pub async fn each_line<F: Future<Output = ()>>(from: Option<impl AsyncRead + Unpin>, take: impl Fn(String) -> F) {
    let Some(from) = from else { return };
    let mut lines = BufReader::new(from).split(b'\n');
    while let Ok(Some(line)) = lines.next_segment().await {
        take(String::from_utf8_lossy(&line).into_owned()).await;
    }
}

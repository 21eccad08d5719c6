//! Connects to a sealed machine, and trusts it only after its TPM has vouched for the connection.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
};

use holdfast_net::HostPort;
use holdfast_ops::exit::Exit;
use holdfast_proto::{
    rule::Rule,
    tls::{self, Credentials},
};
use holdfast_sealed::{
    quote::{Distrust, Release},
    v1::{self, output::What, warden_client::WardenClient},
};
use serde_json::json;
use tonic::{Response, Status, Streaming, transport::Channel};

use super::read;
use crate::{
    failure::Failure,
    output::Output,
    settings::{Connection, Settings},
    shown::printable,
};

#[derive(Clone, Debug, clap::Args)]
pub struct Target {
    /// The machine's address. The image listens on port 9912
    #[arg(long, value_name = "HOST:PORT")]
    pub at: HostPort,
    /// The fingerprint that the machine's console showed while it was in your hands
    #[arg(long, value_name = "FINGERPRINT", value_parser = fingerprint)]
    pub machine: String,
    /// release.json of the image that it should run
    #[arg(long, value_name = "FILE")]
    pub release: PathBuf,
}

/// A machine that runs the release.
pub struct Attested {
    pub warden: WardenClient<Channel>,
    pub state: v1::State,
    pub attestation: v1::Attestation,
}

impl Attested {
    pub fn must_be_empty(&self) -> Result<(), Failure> {
        match (self.state.has_seed, self.state.is_new) {
            (true, _) => Err(Failure::refused(Rule::Sealed, "the machine has a seed already")
                .hint("did you mean another machine? `holdfast sealed attest` shows this one's node")),
            (false, false) => {
                Err(Failure::refused(Rule::Sealed, "the machine has restarted since its disk was created")
                    .hint("it has no seed, so prepare its disk again: docs/how-to/sealed-signer.md"))
            }
            (false, true) => Ok(()),
        }
    }
}

impl Target {
    pub async fn attest(&self, connection: Connection) -> Result<Attested, Failure> {
        self.attest_with(connection, &random()?).await
    }

    pub async fn attest_with(&self, connection: Connection, nonce: &[u8; 32]) -> Result<Attested, Failure> {
        let release: Release = serde_json::from_str(&read(&self.release)?).map_err(|why| {
            Failure::new(Exit::Data, format!("{}: {why}", self.release.display())).hint("`make sealed-image` writes it")
        })?;
        let Settings { credentials, patience, .. } = Settings::load_for_signers(connection, vec![self.at.clone()])?;
        let asking = tokio::time::timeout(patience, self.ask(&credentials, patience, nonce));
        let late =
            |_| Failure::new(Exit::Unavailable, format!("{}: no quote in time", self.at)).hint("raise --timeout");
        let (warden, key, attestation) = asking.await.map_err(late)??;
        let state = attestation.verify(nonce, &self.machine, &release);
        let state = state.and_then(|state| if state.tls_key == key { Ok(state) } else { Err(Distrust::Key) });
        let state =
            state.map_err(|why| Failure::refused(Rule::Attestation, &format!("do not trust {}: {why}", self.at)))?;
        Ok(Attested { warden, state, attestation })
    }

    async fn ask(
        &self,
        credentials: &Credentials,
        patience: std::time::Duration,
        nonce: &[u8; 32],
    ) -> Result<(WardenClient<Channel>, Vec<u8>, v1::Attestation), Failure> {
        let reached = tls::reach_uncertified(&self.at.to_string(), credentials, patience).await;
        let (channel, key) = reached.map_err(|error| {
            Failure::of_certificates(&error).unwrap_or_else(|| Failure::new(Exit::Unavailable, error.to_string()))
        })?;
        let mut warden = WardenClient::new(channel);
        let answer = warden.attest(v1::AttestRequest { nonce: nonce.to_vec() }).await;
        Ok((warden, key, answer.map_err(|status| self.failure(&status))?.into_inner()))
    }

    pub fn failure(&self, status: &Status) -> Failure {
        match Failure::of_call(status, &self.at.to_string()) {
            failure if failure.exit == Exit::Software => {
                failure.hint("is this a sealed signer's port, 9912? Its console has the details")
            }
            failure => failure,
        }
    }

    /// Follows a command on the machine to its end, and keeps its files in `folder`.
    pub async fn follow(
        &self,
        outputs: Result<Response<Streaming<v1::Output>>, Status>,
        folder: &Path,
        prints: bool,
    ) -> Result<Output, Failure> {
        let mut outputs = outputs.map_err(|status| self.failure(&status))?.into_inner();
        let (mut lines, mut remarks, mut files) = (vec![], vec![], vec![]);
        let exit = loop {
            match outputs.message().await.map_err(|status| self.failure(&status))?.and_then(|output| output.what) {
                Some(What::Line(line)) if prints => _ = writeln!(io::stdout(), "{}", printable(&line)),
                Some(What::Remark(line)) if prints => eprintln!("{}", printable(&line)),
                Some(What::Line(line)) => lines.push(line),
                Some(What::Remark(line)) => remarks.push(line),
                Some(What::File(file)) => files.push(keep(folder, &file)?),
                Some(What::Exit(code)) => break code,
                None => return Err(Failure::new(Exit::TryAgain, "the answer was cut short, but the machine goes on")),
            }
        };
        if exit != 0 {
            let known = [
                Exit::Usage,
                Exit::Data,
                Exit::NoInput,
                Exit::Unavailable,
                Exit::CannotCreate,
                Exit::NoPermission,
                Exit::Config,
            ];
            let exit = known.into_iter().find(|known| *known as u32 == exit).unwrap_or(Exit::Software);
            return Err(Failure::new(
                exit,
                format!(
                    "the signer's command has failed{}",
                    remarks.iter().fold(String::new(), |all, line| all + "\n" + line)
                ),
            ));
        }
        let text: String = files.iter().map(|file| format!("{}\n", file.display())).collect();
        Ok(Output::ok(json!({ "lines": lines, "remarks": remarks, "files": files }), text))
    }
}

/// Never replaces a file, and writes only into the folder.
fn keep(folder: &Path, file: &v1::File) -> Result<PathBuf, Failure> {
    let path = folder.join(Path::new(&file.name).file_name().unwrap_or_default());
    let written = fs::create_dir_all(folder).and_then(|()| create(&path, &file.content));
    written.map_err(|error| Failure::new(Exit::CannotCreate, format!("{}: {error}", path.display())))?;
    Ok(path)
}

pub fn create(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = File::create_new(path)?;
    file.write_all(content)?;
    file.sync_all()
}

pub fn fingerprint(text: &str) -> Result<String, String> {
    let text = text.trim().to_ascii_lowercase();
    match text.len() == 64 && text.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        true => Ok(text),
        false => Err("must be the 64 hex digits from the machine's console".into()),
    }
}

pub fn random() -> Result<[u8; 32], Failure> {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes).map_err(|error| Failure::new(Exit::Io, format!("no random numbers: {error}")))?;
    Ok(bytes)
}

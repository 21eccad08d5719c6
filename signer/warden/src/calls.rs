//! The calls of the contract, and who may make each.

use std::sync::Arc;

use holdfast_proto::{
    error::Error,
    identity::{Identity, Role},
    rule::Rule,
    tls::peer_identity,
};
use holdfast_sealed::v1::{self, output, show_request::What, warden_server::Warden};
use holdfast_signer::{private_file::SecretText, seed::backup::Share};
use tonic::{Request, Response, Status};
use zeroize::Zeroizing;

use crate::{
    machine::Machine,
    programs::{Listener, Outputs},
};

pub struct Calls(pub Arc<Machine>);

impl Calls {
    fn any_operator<T>(&self, request: &Request<T>) -> Result<Identity, Error> {
        match peer_identity(request)? {
            caller if caller.role == Role::Operator => Ok(caller),
            caller => Err(Error::refused(Rule::Identity, format!("{caller} is no operator"))),
        }
    }

    fn listed_operator<T>(&self, request: &Request<T>) -> Result<Identity, Error> {
        let caller = self.any_operator(request)?;
        match self.0.settings.signer.operators.as_ref().is_none_or(|names| names.contains(&caller.name)) {
            true => Ok(caller),
            false => {
                Err(Error::refused(Rule::Identity, format!("{} is not among the image's `operators`", caller.name)))
            }
        }
    }
}

#[tonic::async_trait]
impl Warden for Calls {
    type ShowStream = Outputs;
    type JoinStream = Outputs;
    type RunStream = Outputs;

    async fn attest(&self, request: Request<v1::AttestRequest>) -> Result<Response<v1::Attestation>, Status> {
        self.any_operator(&request)?;
        let nonce = request.into_inner().nonce.try_into().map_err(|_| Error::misuse("nonce", "must be 32 bytes"))?;
        Ok(Response::new(self.0.attest(&nonce).await?))
    }

    async fn give_share(&self, request: Request<v1::GiveShareRequest>) -> Result<Response<v1::Done>, Status> {
        let (caller, share) = (self.any_operator(&request)?, Zeroizing::new(request.into_inner().share));
        let mut work = self.0.work.try_lock().map_err(|_| busy())?;
        self.0.check_empty()?;
        let text = SecretText::decode(&share).map_err(|why| Error::misuse("share", why.to_string()))?;
        Share::parse(text.as_str()).map_err(|why| Error::misuse("share", why.to_string()))?;
        work.keep(share)?;
        tracing::info!(%caller, shares = work.shares.len(), "got a share");
        Ok(Response::new(v1::Done {}))
    }

    async fn set_certificate(&self, request: Request<v1::SetCertificateRequest>) -> Result<Response<v1::Done>, Status> {
        let caller = self.listed_operator(&request)?;
        self.0.set_certificate(&request.into_inner().pem)?;
        tracing::info!(%caller, "the signer has a new certificate");
        Ok(Response::new(v1::Done {}))
    }

    async fn show(&self, request: Request<v1::ShowRequest>) -> Result<Response<Outputs>, Status> {
        self.listed_operator(&request)?;
        let what =
            request.into_inner().what.ok_or_else(|| Error::misuse("what", "is missing, or of another version"))?;
        let (machine, (listener, outputs)) = (Arc::clone(&self.0), Listener::new());
        tokio::spawn(async move {
            let result = show(&machine, what, &listener).await;
            listener.end(result).await;
        });
        Ok(Response::new(outputs))
    }

    async fn join(&self, request: Request<v1::JoinRequest>) -> Result<Response<Outputs>, Status> {
        self.listed_operator(&request)?;
        let (machine, (listener, outputs)) = (Arc::clone(&self.0), Listener::new());
        tokio::spawn(async move {
            let result = machine.join(request.into_inner(), &listener).await;
            listener.end(result).await;
        });
        Ok(Response::new(outputs))
    }

    async fn run(&self, request: Request<v1::RunRequest>) -> Result<Response<Outputs>, Status> {
        let caller = self.listed_operator(&request)?;
        let (machine, (listener, outputs)) = (Arc::clone(&self.0), Listener::new());
        tokio::spawn(async move {
            let result = machine.carry_out(&request.into_inner(), &listener).await;
            match &result {
                Ok(code) => tracing::info!(%caller, code, "a task has ended"),
                Err(error) => tracing::warn!(%caller, %error, "a task was not carried out"),
            }
            listener.end(result).await;
        });
        Ok(Response::new(outputs))
    }
}

async fn show(machine: &Machine, what: What, listener: &Listener) -> Result<u32, Error> {
    let since;
    let words: &[&str] = match what {
        What::Log(_) => {
            for line in machine.signer.log() {
                listener.tell(output::What::Line(line)).await;
            }
            return Ok(0);
        }
        What::JournalSince(when) => {
            since = format!("--since={when}");
            &["journal", "export", &since]
        }
        What::JournalCheck(_) => &["journal", "verify"],
        What::Pins(_) => &["pins"],
        What::ReserveAddress(_) => &["reserve", "address"],
    };
    // Each opens the keys, which takes memory and a processor from the signer.
    let _reading = machine.reading.try_lock().map_err(|_| busy())?;
    machine.programs.run(words, listener).await
}

pub fn busy() -> Error {
    Error::unavailable("the machine is busy with another request: try again when that has ended")
}

//! Reads LND's lists over gRPC.

use std::{path::Path, sync::Arc, time::Duration};

use holdfast_client::v1;
use holdfast_input::{file, trust::explain, value::printable};
use holdfast_net::HostPort;
use holdfast_ops::{connect, exit::Exit};
use holdfast_proto::encoded::Raw;
use hyper::{Uri, body::Bytes, http::uri::PathAndQuery};
use hyper_util::rt::TokioIo;
use lightning::offers::offer::Offer;
use prost::Message;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::{WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject},
};
use tokio_rustls::TlsConnector;
use tonic::{
    Code, Request, Status,
    client::Grpc,
    metadata::AsciiMetadataValue,
    transport::{Channel, Endpoint},
};
use tower::{BoxError, service_fn};
use zeroize::Zeroizing;

use super::Failure;
use crate::lnd::{
    imported::Listed,
    proto::{invoicesrpc, lnrpc},
};

const PAGE: u64 = 1000;
/// LND's own limit. A payment can have hundreds of failed attempts.
const LARGEST_ANSWER: usize = 200 << 20;
const LARGEST_MACAROON: u64 = 64 << 10;
const PATIENCE: Duration = Duration::from_secs(300);

pub struct Lnd {
    channel: Channel,
    macaroon: Option<AsciiMetadataValue>,
}

impl Lnd {
    pub async fn connect(address: &HostPort, certificate: &Path, macaroon: Option<&Path>) -> Result<Self, Failure> {
        let macaroon = macaroon.map(|path| read_macaroon(path).map_err(|why| unreadable("--macaroon", path, why)));
        let macaroon = macaroon.transpose()?;
        let tls = pinned(certificate).map_err(|why| unreadable("--tls-cert", certificate, why))?;
        let target = address.to_string();
        let connector = service_fn(move |_: Uri| {
            let (tls, target) = (tls.clone(), target.clone());
            async move {
                let tcp = connect::tcp(&target).await?;
                let name = ServerName::from(tcp.peer_addr()?.ip());
                Ok::<_, BoxError>(TokioIo::new(tls.connect(name, tcp).await?))
            }
        });
        let endpoint = Endpoint::from_static("http://lnd").connect_timeout(Duration::from_secs(10)).timeout(PATIENCE);
        let channel = endpoint.connect_with_connector(connector).await.map_err(|error| {
            let why = explain(&error);
            (Exit::Unavailable, format!("LND at {address}: {why}: check --address and --tls-cert; nothing has changed"))
        })?;
        Ok(Self { channel, macaroon })
    }

    /// Fails if LND is on another network.
    pub async fn node_id(&self, ours: v1::Network) -> Result<String, Failure> {
        let info: lnrpc::GetInfoResponse = self.call("/lnrpc.Lightning/GetInfo", lnrpc::GetInfoRequest {}).await?;
        let ours = match ours {
            v1::Network::Bitcoin => "mainnet".to_owned(),
            other => holdfast_proto::node::Word::word(other),
        };
        match info.chains.first().map_or("", |chain| &chain.network) {
            theirs if theirs == ours => Ok(info.identity_pubkey),
            theirs => {
                Err((Exit::Data, format!("LND is on {}, and this node on {ours}: check --address", printable(theirs))))
            }
        }
    }

    /// Returns the hashes of the BOLT 12 offers for which LND still takes payments.
    pub async fn payable_offers(&self) -> Result<Vec<String>, Failure> {
        let mut hashes = Vec::new();
        let mut request = invoicesrpc::ListOffersRequest::default();
        loop {
            let page: invoicesrpc::ListOffersResponse =
                match self.ask("/invoicesrpc.Invoices/ListOffers", request).await {
                    // LND is older than 0.22, or runs without offers.
                    Err(status) if matches!(status.code(), Code::Unimplemented | Code::FailedPrecondition) => break,
                    page => page.map_err(of_lnd)?,
                };
            hashes.extend(page.offers.iter().filter(|it| is_payable(it)).map(|it| hex::encode(&it.offer_hash)));
            if page.last_index_offset <= request.index_offset {
                break;
            }
            request.index_offset = page.last_index_offset;
        }
        Ok(hashes)
    }

    async fn call<A: Message + Default>(&self, path: &'static str, request: impl Message) -> Result<A, Failure> {
        self.ask(path, request).await.map_err(of_lnd)
    }

    async fn ask<A: Message + Default>(&self, path: &'static str, request: impl Message) -> Result<A, Status> {
        let mut request = Request::new(Bytes::from(request.encode_to_vec()));
        if let Some(macaroon) = &self.macaroon {
            request.metadata_mut().insert("macaroon", macaroon.clone());
        }
        let mut grpc = Grpc::new(self.channel.clone()).max_decoding_message_size(LARGEST_ANSWER);
        grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let answer = grpc.unary(request, PathAndQuery::from_static(path), Raw).await?;
        A::decode(answer.into_inner()).map_err(|error| Status::internal(error.to_string()))
    }
}

fn of_lnd(status: Status) -> Failure {
    let remedy = "check that it runs and is unlocked, that --address is for gRPC, and that --macaroon is its own \
                  readonly.macaroon";
    (Exit::Unavailable, format!("LND: {}: {remedy}; nothing has changed", printable(status.message())))
}

/// An offer that we cannot read counts as payable.
fn is_payable(listed: &invoicesrpc::Offer) -> bool {
    !listed.disabled && !listed.offer.parse::<Offer>().is_ok_and(|offer| offer.is_expired())
}

/// An entry of a list that can be read from LND.
pub trait Source: Listed {
    const NAME: &str;

    /// The entries after an index, or else only the newest.
    async fn page(lnd: &Lnd, after: Option<u64>) -> Result<Vec<Self>, Failure>;
}

impl Source for lnrpc::Invoice {
    const NAME: &str = "invoices";

    async fn page(lnd: &Lnd, after: Option<u64>) -> Result<Vec<Self>, Failure> {
        let request = lnrpc::ListInvoiceRequest {
            index_offset: after.unwrap_or(0),
            num_max_invoices: after.map_or(1, |_| PAGE),
            reversed: after.is_none(),
            ..Default::default()
        };
        Ok(lnd.call::<lnrpc::ListInvoiceResponse>("/lnrpc.Lightning/ListInvoices", request).await?.invoices)
    }
}

impl Source for lnrpc::Payment {
    const NAME: &str = "payments";

    async fn page(lnd: &Lnd, after: Option<u64>) -> Result<Vec<Self>, Failure> {
        let request = lnrpc::ListPaymentsRequest {
            include_incomplete: true,
            index_offset: after.unwrap_or(0),
            max_payments: after.map_or(1, |_| PAGE),
            reversed: after.is_none(),
            ..Default::default()
        };
        Ok(lnd.call::<lnrpc::ListPaymentsResponse>("/lnrpc.Lightning/ListPayments", request).await?.payments)
    }
}

fn unreadable(flag: &str, path: &Path, why: BoxError) -> Failure {
    (Exit::NoInput, format!("{flag}: {}: {why}", path.display()))
}

/// Takes LND's binary file, or the same in hex.
fn read_macaroon(path: &Path) -> Result<AsciiMetadataValue, BoxError> {
    if std::fs::metadata(path)?.len() > LARGEST_MACAROON {
        return Err("it is too large for a macaroon".into());
    }
    let bytes = Zeroizing::new(std::fs::read(path)?);
    let text = file::decoded(&bytes).ok().filter(|text| text.trim_ascii().chars().all(|c| c.is_ascii_hexdigit()));
    let text = text.unwrap_or_else(|| Zeroizing::new(hex::encode(&*bytes)));
    let mut value = AsciiMetadataValue::try_from(text.trim_ascii())?;
    value.set_sensitive(true);
    Ok(value)
}

fn pinned(path: &Path) -> Result<TlsConnector, BoxError> {
    let certificate = CertificateDer::from_pem_slice(&file::pem(path)?).map_err(|_| "it has no certificate in PEM")?;
    let provider = Arc::new(aws_lc_rs::default_provider());
    let pin = Pin { certificate, algorithms: provider.signature_verification_algorithms };
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    let mut tls = builder.dangerous().with_custom_certificate_verifier(Arc::new(pin)).with_no_client_auth();
    tls.alpn_protocols = vec![b"h2".into()];
    Ok(Arc::new(tls).into())
}

/// Accepts exactly one certificate. LND's calls itself an authority, and rustls takes none of those for a server.
#[derive(Debug)]
struct Pin {
    certificate: CertificateDer<'static>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Pin {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        match *certificate == self.certificate {
            true => Ok(ServerCertVerified::assertion()),
            false => Err(CertificateError::UnknownIssuer.into()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

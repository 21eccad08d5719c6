//! Fundings, for both APIs. A replica gets no signature of another wallet before the signers have confirmed its outputs.

use bitcoin::{Transaction, Txid, consensus::encode::serialize_hex};
use holdfast_client::{Error, Pins, WalletFile, fundings, orders::terms, v1};
use holdfast_proto::{
    fundings::{FundingId, MOST_CHANNELS},
    node,
    rule::Rule,
};
use tonic::Status;

use crate::{
    gateway::{Call, misuse},
    leader::ask,
    receiving::refuse,
    spending::{RateFrom, clients_key},
};

pub async fn open(call: &Call, mut request: v1::OpenChannelsRequest, from: RateFrom) -> Result<v1::Funding, Status> {
    if request.external {
        pins(call)?;
    }
    if request.channels.len() > MOST_CHANNELS {
        return Err(misuse("channels", format!("must be 1 to {MOST_CHANNELS}")));
    }
    let key = clients_key(&mut request.idempotency_key)?;
    if request.funding_id.is_empty() {
        request.funding_id = FundingId::of_key(&request.idempotency_key, request.channels.len()).to_string();
    }
    let mut rate = request.fee_rate_sat_per_vb.filter(|_| from == RateFrom::Client);
    for (index, channel) in request.channels.iter_mut().enumerate() {
        let (Ok(capacity_sat), Ok(push_msat)) = (channel.capacity_sat.try_into(), channel.push_msat.try_into()) else {
            return Err(misuse("channels", "must not have negative amounts"));
        };
        let key = if key.is_empty() { String::new() } else { format!("{key} {index}") };
        call.sign_terms(terms::once(&key, terms::open(capacity_sat, push_msat, rate.take())), &mut channel.order)
            .await?;
    }
    let funding = ask!(call, open_channels, request.clone()).await?;
    fundings::check_new(&request, &funding).map_err(refuse)?;
    Ok(funding)
}

/// Succeeds only if the wallet may sign.
pub async fn propose(call: Call, request: v1::ProposeFundingRequest) -> Result<v1::Funding, Status> {
    let id = parse_id(&request.funding_id)?;
    let proposal =
        WalletFile::parse(&request.psbt).and_then(|file| file.proposal()).map_err(|why| misuse("psbt", why))?;
    let request = v1::ProposeFundingRequest { psbt: proposal.psbt().serialize(), ..request };
    let funding = ask!(call, propose_funding, request).await?;
    if funding.state() == v1::FundingState::Negotiating {
        return Err(node::status(Error::unavailable("a peer has not signed yet: repeat the call before you sign")));
    }
    must_be_confirmed(&call, id, proposal.transaction().compute_txid(), &funding)?;
    Ok(funding)
}

pub async fn publish(call: Call, request: v1::PublishFundingRequest) -> Result<v1::Funding, Status> {
    let transaction =
        serialize_hex(&confirmed(&call, parse_id(&request.funding_id)?, request.transaction.as_bytes()).await?);
    ask!(call, publish_funding, v1::PublishFundingRequest { transaction, ..request }).await
}

/// Reads a signed PSBT or transaction, and fails unless it is safe to broadcast.
pub async fn confirmed(call: &Call, id: FundingId, signed: &[u8]) -> Result<Transaction, Status> {
    let tx = WalletFile::parse(signed).and_then(WalletFile::signed).map_err(|why| misuse("transaction", why))?;
    must_be_confirmed(call, id, tx.compute_txid(), &get(call, id).await?)?;
    Ok(tx)
}

pub async fn get(call: &Call, id: FundingId) -> Result<v1::Funding, Status> {
    let funding = ask!(call, get_funding, v1::GetFundingRequest { funding_id: id.to_string() }).await?;
    fundings::check_outputs(id, &funding).map_err(refuse)?;
    Ok(funding)
}

pub fn must_be_confirmed(call: &Call, id: FundingId, txid: Txid, funding: &v1::Funding) -> Result<(), Status> {
    match fundings::obstacle(funding, txid) {
        Some(why) => Err(misuse("transaction", why)),
        None => fundings::check_confirmation(pins(call)?, id, txid, funding).map_err(refuse),
    }
}

pub fn parse_id(text: &str) -> Result<FundingId, Status> {
    text.parse().map_err(|why: String| misuse("funding_id", why))
}

fn pins(call: &Call) -> Result<&Pins, Status> {
    let why = "the gateway needs the setting `pins` to check the signers' confirmation of a PSBT";
    call.gateway.receiving.as_ref().map(|it| &*it.pins).ok_or_else(|| node::status(Error::refused(Rule::Pins, why)))
}

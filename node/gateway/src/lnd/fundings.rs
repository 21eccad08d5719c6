//! Opens channels in a batch, or with a PSBT. The node keeps all state, so each step may reach another gateway.

use bitcoin::{
    Address, Amount, Psbt, Transaction, TxOut, absolute::LockTime, address::NetworkUnchecked, transaction::Version,
};
use holdfast_client::v1::{self, FundingState};
use holdfast_proto::fundings::FundingId;
use tonic::{Code, Status};

use super::{
    channels::pending_update,
    convert::{self, fee_rate},
    errors::refuse,
    opening::{self, SOON},
    proto::lnrpc::{self, funding_transition_msg::Trigger, open_status_update::Update},
};
use crate::{
    funding,
    gateway::{Call, POLL, misuse},
    leader::ask,
    methods::Answers,
    spending::RateFrom,
};

const LONGEST_LABEL: usize = 255;

pub async fn batch(
    call: Call,
    request: lnrpc::BatchOpenChannelRequest,
) -> Result<lnrpc::BatchOpenChannelResponse, Status> {
    refuse(&[
        ("min_confs above 1", request.min_confs > 1),
        ("a label of more than 255 bytes", request.label.len() > LONGEST_LABEL),
    ])?;
    let wanted = request.channels.into_iter().map(|channel| opening::parse(alone(channel)));
    let (channels, policies): (Vec<_>, Vec<_>) = wanted.collect::<Result<_, _>>()?;
    let fee_rate_sat_per_vb = fee_rate(&call, 0, request.sat_per_vbyte, request.target_conf).await?;
    let open = v1::OpenChannelsRequest { channels, fee_rate_sat_per_vb, ..Default::default() };
    let begun = funding::open(&call, open, RateFrom::of_target(request.target_conf)).await?;
    let funded = until(&call, begun, FundingState::Published).await?;
    let mut pending_channels = Vec::new();
    for (output, policy) in funded.outputs.iter().zip(policies) {
        let channel = pending(&funded, output);
        opening::set_fees(&call, &channel, policy).await?;
        pending_channels.push(pending_update(&channel.funding_outpoint));
    }
    let label = v1::SetLabelRequest { reference: funded.txid, label: request.label };
    // After an error, the client might open the channels again.
    if !label.label.is_empty()
        && let Err(status) = ask!(call, set_label, label).await
    {
        tracing::warn!(%status, "cannot label a funding transaction");
    }
    Ok(lnrpc::BatchOpenChannelResponse { pending_channels })
}

/// Tells the client what to pay. Returns once the transaction is published, or the client may publish it.
pub async fn with_psbt(
    call: &Call,
    request: lnrpc::OpenChannelRequest,
    shim: lnrpc::PsbtShim,
    answers: &Answers,
) -> Result<v1::Channel, Status> {
    let has_rate = request.sat_per_vbyte != 0 || request.sat_per_byte != 0 || request.target_conf != 0;
    refuse(&[("a fee rate with a PSBT", has_rate)])?;
    let (id, (channel, policy)) = (id_of(&shim.pending_chan_id, shim.no_publish)?, opening::parse(request)?);
    let empty = Transaction { version: Version::TWO, lock_time: LockTime::ZERO, input: vec![], output: vec![] };
    let base =
        if shim.base_psbt.is_empty() { Psbt::from_unsigned_tx(empty) } else { Psbt::deserialize(&shim.base_psbt) };
    let mut psbt = base.map_err(|error| misuse("base_psbt", error.to_string()))?;
    let funding_amount = channel.capacity_sat;
    let open = v1::OpenChannelsRequest {
        channels: vec![channel],
        external: true,
        funding_id: id.to_string(),
        ..Default::default()
    };
    let accepted = until(call, funding::open(call, open, RateFrom::Client).await?, FundingState::NeedsPsbt).await?;

    let funding_address = only_output(&accepted)?.address.clone();
    let address =
        funding_address.parse::<Address<NetworkUnchecked>>().map_err(|error| Status::internal(error.to_string()))?;
    let value = Amount::from_sat(funding_amount.unsigned_abs());
    psbt.unsigned_tx.output.push(TxOut { value, script_pubkey: address.assume_checked().script_pubkey() });
    psbt.outputs.push(Default::default());
    let ready = lnrpc::ReadyForPsbtFunding { funding_address, funding_amount, psbt: psbt.serialize() };
    let update = Some(Update::PsbtFund(ready));
    answers.send(&lnrpc::OpenStatusUpdate { pending_chan_id: shim.pending_chan_id, update }).await;

    let wanted = if shim.no_publish { FundingState::NeedsSignature } else { FundingState::Published };
    let funded = until(call, accepted, wanted).await?;
    let txid = funded.txid.parse().map_err(|_| Status::internal("the funding has no txid"))?;
    funding::must_be_confirmed(call, id, txid, &funded)?;
    let channel = pending(&funded, only_output(&funded)?);
    opening::set_fees(call, &channel, policy).await?;
    Ok(channel)
}

pub async fn step(call: Call, request: lnrpc::FundingTransitionMsg) -> Result<lnrpc::FundingStateStepResp, Status> {
    match request.trigger.ok_or_else(|| misuse("trigger", "is needed"))? {
        Trigger::ShimRegister(_) => refuse(&[("shim_register", true)])?,
        Trigger::ShimCancel(cancel) => {
            let (id, _) = find(&call, &cancel.pending_chan_id).await?;
            ask!(call, cancel_funding, v1::CancelFundingRequest { funding_id: id.to_string() }).await?;
        }
        Trigger::PsbtVerify(verify) => {
            let (id, no_publish) = find(&call, &verify.pending_chan_id).await?;
            refuse(&[("skip_finalize without no_publish", verify.skip_finalize && !no_publish)])?;
            funding::propose(call, v1::ProposeFundingRequest { funding_id: id.to_string(), psbt: verify.funded_psbt })
                .await?;
        }
        Trigger::PsbtFinalize(lnrpc::FundingPsbtFinalize { signed_psbt, pending_chan_id, final_raw_tx }) => {
            refuse(&[("final_raw_tx with signed_psbt", !signed_psbt.is_empty() && !final_raw_tx.is_empty())])?;
            let ((id, no_publish), signed) =
                (find(&call, &pending_chan_id).await?, [signed_psbt, final_raw_tx].concat());
            if no_publish {
                funding::confirmed(&call, id, &signed).await?;
            } else {
                let request =
                    v1::PublishFundingRequest { funding_id: id.to_string(), transaction: hex::encode(signed) };
                funding::publish(call, request).await?;
            }
        }
    }
    Ok(lnrpc::FundingStateStepResp {})
}

/// The id also records `no_publish`, which later steps do not repeat.
fn id_of(pending_chan_id: &[u8], no_publish: bool) -> Result<FundingId, Status> {
    Ok(FundingId::of_key(&format!("shim {} {no_publish}", convert::hash("pending_chan_id", pending_chan_id)?), 1))
}

/// The id of a shim's funding, and its `no_publish`.
async fn find(call: &Call, pending_chan_id: &[u8]) -> Result<(FundingId, bool), Status> {
    for no_publish in [true, false] {
        let id = id_of(pending_chan_id, no_publish)?;
        match funding::get(call, id).await {
            Err(status) if status.code() == Code::NotFound => {}
            found => return found.map(|_| (id, no_publish)),
        }
    }
    Err(Status::not_found("no funding has this pending_chan_id"))
}

/// Waits for this state, or a later one.
async fn until(call: &Call, mut known: v1::Funding, state: FundingState) -> Result<v1::Funding, Status> {
    let id = funding::parse_id(&known.funding_id)?;
    while known.state() < state {
        opening::pause(call, if known.state() == FundingState::Negotiating { SOON } else { POLL }).await?;
        known = funding::get(call, id).await?;
    }
    if known.state() == FundingState::Failed { Err(Status::aborted(known.failure)) } else { Ok(known) }
}

fn only_output(funding: &v1::Funding) -> Result<&v1::FundingOutput, Status> {
    funding.outputs.first().ok_or_else(|| Status::internal("the funding has no output"))
}

fn pending(funding: &v1::Funding, output: &v1::FundingOutput) -> v1::Channel {
    v1::Channel {
        channel_id: output.channel_id.clone(),
        funding_outpoint: format!("{}:{}", funding.txid, output.output_index()),
        state: v1::ChannelState::Pending.into(),
        ..Default::default()
    }
}

fn alone(channel: lnrpc::BatchOpenChannel) -> lnrpc::OpenChannelRequest {
    lnrpc::OpenChannelRequest {
        node_pubkey: channel.node_pubkey,
        local_funding_amount: channel.local_funding_amount,
        push_sat: channel.push_sat,
        private: channel.private,
        min_htlc_msat: channel.min_htlc_msat,
        remote_csv_delay: channel.remote_csv_delay,
        close_address: channel.close_address,
        commitment_type: channel.commitment_type,
        remote_max_value_in_flight_msat: channel.remote_max_value_in_flight_msat,
        remote_max_htlcs: channel.remote_max_htlcs,
        max_local_csv: channel.max_local_csv,
        zero_conf: channel.zero_conf,
        scid_alias: channel.scid_alias,
        base_fee: channel.base_fee,
        fee_rate: channel.fee_rate,
        use_base_fee: channel.use_base_fee,
        use_fee_rate: channel.use_fee_rate,
        remote_chan_reserve_sat: channel.remote_chan_reserve_sat,
        memo: channel.memo,
        ..Default::default()
    }
}

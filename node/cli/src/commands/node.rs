//! `holdfast info`, `balance`, `decode` and `sign-message`.

use holdfast_proto::node::v1;

use crate::{
    cluster::{Call, Cluster},
    failure::Failure,
    orders::{self, LIFETIME, terms},
    output::Output,
    shown::{fields, json},
};

pub async fn info(cluster: &Cluster) -> Result<Output, Failure> {
    let info = json(&cluster.on_any(async |mut c| c.get_info(v1::GetInfoRequest {}).await).await?);
    let mut names = vec!["node_id", "alias", "network", "replica", "leading", "term", "paused_by", "version"];
    // A standby knows nothing else.
    if info["leading"] == true {
        names.extend([
            "database_behind",
            "block_height",
            "block_hash",
            "peer_count",
            "channel_count",
            "usable_channel_count",
            "addresses",
        ]);
    }
    let text = fields(&info, &names);
    Ok(Output::ok(info, text))
}

pub async fn balance(cluster: &Cluster) -> Result<Output, Failure> {
    let call = async |mut c: crate::cluster::Client| c.get_balance(v1::GetBalanceRequest {}).await;
    let balance = json(&cluster.on_leader(Call::Quick(None), call).await?);
    let names = [
        "onchain_confirmed_sat",
        "onchain_pending_sat",
        "onchain_incoming_sat",
        "onchain_spendable_sat",
        "onchain_reserve_sat",
        "lightning_sat",
        "lightning_outbound_msat",
        "lightning_inbound_msat",
        "closing_sat",
        "reserve_missing_sat",
        "reserve_covers_sat_per_vb",
        "claim_fee_rate_sat_per_vb",
        "underfunded_claim_count",
        "failed_send_txids",
        "dropped_send_txids",
    ];
    let text = fields(&balance, &names);
    Ok(Output::ok(balance, text))
}

pub async fn decode(cluster: &Cluster, text: String) -> Result<Output, Failure> {
    let request = v1::DecodeRequest { text };
    let decoded = json(&cluster.on_any(async |mut c| c.decode(request.clone()).await).await?);
    // Exactly one of the three is set.
    let (kind, content) = ["invoice", "offer", "refund"]
        .into_iter()
        .find_map(|kind| decoded[kind].is_object().then(|| (kind, decoded[kind].clone())))
        .unwrap_or_default();
    let names: Vec<_> = content.as_object().into_iter().flatten().map(|(name, _)| name.as_str()).collect();
    let text = format!("{kind}\n{}", fields(&content, &names));
    Ok(Output::ok(decoded, text))
}

pub async fn sign_message(cluster: &Cluster, message: String) -> Result<Output, Failure> {
    let order = orders::sign_terms(cluster, Some(terms::message(message.as_bytes())), LIFETIME).await?;
    let request = v1::SignMessageRequest { message: message.into_bytes(), order };
    let call = async |mut c: crate::cluster::Client| c.sign_message(request.clone()).await;
    let signed = cluster.on_leader(Call::Quick(None), call).await?;
    Ok(Output::ok(json(&signed), signed.signature))
}

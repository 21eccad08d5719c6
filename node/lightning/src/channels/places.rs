//! Counts the signers' free places for channels (`rules.channel_places`).
//!
//! The signers give a peer's channel its place only with the first HTLC, when it is too late to decline the channel. So the
//! node keeps a place for each channel that it has accepted.

use holdfast_gossip::first_hop::close_limits::CloseLimits;
use holdfast_proto::{
    Message,
    closing::{Prices, places},
    orders::claimed_author,
};
use holdfast_signer_client::v1::{Limit, Loss, SignedOrder};
use lightning::ln::channel_state::ChannelDetails;

use crate::ldk::ChannelManager;

/// Returns how many places no channel has or will need, or `None` if the signers have no such limit.
pub fn free(loss: &Loss, manager: &ChannelManager, limits: &CloseLimits) -> Option<u64> {
    loss.channel_places?;
    limits.follow(loss);
    let unseen_blocks = manager.current_best_block().height.saturating_sub(loss.places_height);
    let mut unseen = manager.list_channels();
    unseen.retain(|channel| !channel.is_outbound && channel.confirmations.unwrap_or(0) <= unseen_blocks);
    let max_htlcs = manager.get_current_config().channel_handshake_config.our_max_accepted_htlcs;
    let each = places(limits.new_slots(max_htlcs).saturating_add(max_htlcs));
    Some(loss.free_places.saturating_sub(unseen.len() as u64 * each))
}

/// Whether a channel of ours needs places: it has no order, or the signers' `limits` include a cap for the order's author.
pub(crate) fn are_needed(order: &[u8], limits: &[Limit]) -> bool {
    let author = SignedOrder::decode(order).ok().as_ref().and_then(claimed_author);
    author.is_none_or(|author| limits.iter().any(|limit| limit.name == format!("orders-by:{}", author.name)))
}

/// Returns how many places strangers must leave free. Asking for a channel costs them nothing.
pub fn kept_for_named_peers(loss: &Loss) -> u64 {
    loss.channel_places().div_ceil(4)
}

/// Whether the peer of these channels has so much money in them that it no longer counts as a stranger.
///
/// For each of its channels, its confirmed ones must hold what closing one place can cost. So neither tiny channels nor
/// unfunded ones lead to the kept places.
pub(crate) fn is_established(loss: &Loss, channels: &[ChannelDetails]) -> bool {
    let prices = Prices::at(loss.defended_fee_rate_sat_per_vb.try_into().unwrap_or(u32::MAX));
    let ready = channels.iter().filter(|channel| channel.is_channel_ready);
    let ready_sat: u64 = ready.map(|channel| channel.channel_value_satoshis).sum();
    ready_sat > prices.places_sat(channels.len() as u64, loss.max_commitment_fee_sat())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use holdfast_proto::{identity::Role, orders, pki, signer::v1::Order, tls::Credentials};

    use super::*;

    #[test]
    fn only_the_order_of_an_operator_without_a_cap_spares_a_channel_its_places() {
        const HOUR: Duration = Duration::from_secs(3600);
        let folder = tempfile::tempdir().unwrap();
        let ca = folder.path().join("ca");
        pki::init(&ca, "test").unwrap();
        let order_by = |name| {
            let issued = pki::issue(&ca, Role::Operator, name, folder.path(), HOUR).unwrap();
            let operator = Credentials::load(&issued.certificate, &issued.key, &issued.ca).unwrap();
            orders::sign_terms(&operator, &[2; 33], HOUR, Order::default()).unwrap().encode_to_vec()
        };
        let limits = [Limit { name: "orders-by:gateway".into(), ..Limit::default() }];
        let orders = [vec![], order_by("gateway"), order_by("admin")];
        assert_eq!(orders.map(|order| are_needed(&order, &limits)), [true, true, false]);
    }
}

//! LDK's settings for channels.
//!
//! The limit on dust is 11,100 sat at 1 sat/vB. It rises with the market, and with a peer's fee rate above 10 sat/vB:
//! at 50, by about 159,000 sat with anchors, and 16,000 sat without. Without anchors, a higher rate turns larger HTLCs
//! into dust, so a peer that raises it can close the channel.

use holdfast_lightning::peers::gate::dust;
use holdfast_model::Acceptance;
use holdfast_requests::calls::limits::MAX_SAT;
use lightning::util::config::UserConfig;

pub fn user_config(acceptance: &Acceptance) -> UserConfig {
    let mut config = UserConfig::default();
    config.channel_config.max_dust_htlc_exposure = dust::USUAL_LIMIT;
    let handshake = &mut config.channel_handshake_config;
    handshake.negotiate_anchors_zero_fee_htlc_tx = true;
    handshake.our_max_accepted_htlcs = acceptance.max_htlcs;
    // Like other implementations. The limit on dust exposure bounds the risk, not the sum in flight.
    handshake.max_inbound_htlc_value_in_flight_percent_of_channel = 100;
    config.channel_handshake_limits.force_announced_channel_preference = false;
    // `Acceptance` limits the size, and decides about peers.
    config.channel_handshake_limits.max_funding_satoshis = MAX_SAT;
    config.manually_accept_inbound_channels = true;
    // Lets the operator choose the destination at the close. The signer checks it (`close-destination`).
    handshake.commit_upfront_shutdown_pubkey = false;
    // The gate refuses splices as well.
    config.reject_inbound_splices = true;
    config.accept_forwards_to_priv_channels = true;
    // Lets the gate park each forward until the signer has agreed. Peers are not offered the feature.
    config.enable_htlc_hold = true;
    // The node pays an invoice itself, so that the invoice is stored first.
    config.manually_handle_bolt12_invoices = true;
    config
}

#[cfg(test)]
mod tests {
    use holdfast_signer::rules::RulesConfig;
    use lightning::util::config::MaxDustHTLCExposure;

    use super::*;

    #[test]
    fn the_settings_that_the_node_relies_on_are_set() {
        let config = user_config(&Acceptance::default());
        assert!(config.manually_accept_inbound_channels && config.manually_handle_bolt12_invoices);
        assert!(config.enable_htlc_hold);
        assert!(config.reject_inbound_splices && !config.channel_handshake_config.commit_upfront_shutdown_pubkey);
    }

    #[test]
    fn ldk_limits_dust_before_the_signer_does() {
        let MaxDustHTLCExposure::FeeRateMultiplier(per_fee_rate) =
            user_config(&Acceptance::default()).channel_config.max_dust_htlc_exposure
        else {
            panic!("the limit follows the fee rate");
        };
        let signer = RulesConfig::default();
        let highest_sat_per_kw = signer.onchain_max_fee_rate_sat_per_vb * 250;
        assert!(highest_sat_per_kw * per_fee_rate <= signer.dust_exposure_sat * 1000);
        assert!(dust::HIGHEST_LIMIT_MSAT <= signer.dust_exposure_sat * 1000);
    }
}

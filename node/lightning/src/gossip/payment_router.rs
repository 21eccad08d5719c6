//! LDK's router for payments, with three additions:
//!
//! - A payment does not leave through a channel whose alias is among its failed channels.
//! - A payment can lead back to us, through its hints.
//! - It has the expiry that a payee's blinded path of one hop demands. LDK ignores that demand, and adds only a random
//!   number of blocks. Core Lightning refuses the payment if they are too few.

use std::{
    collections::HashSet,
    sync::{Arc, Mutex},
};

use bitcoin::secp256k1::{PublicKey, Secp256k1, Signing, Verification};
use holdfast_signer_client::RemoteKeys;
use lightning::{
    blinded_path::payment::{BlindedPaymentPath, ReceiveTlvs},
    ln::channel_state::ChannelDetails,
    routing::{
        router::{DefaultRouter, InFlightHtlcs, Path, Payee, PaymentParameters, Route, RouteParameters, Router},
        scoring::ProbabilisticScoringFeeParameters,
    },
};

use crate::ldk::{Graph, Logger, Scorer};

/// LDK finds no route to the payer, so this key stands for us. Nobody knows its secret (BIP 341), so no node has it.
const NOBODY: [u8; 33] = [
    0x02, 0x50, 0x92, 0x9b, 0x74, 0xc1, 0xa0, 0x49, 0x54, 0xb7, 0x8b, 0x4b, 0x60, 0x35, 0xe9, 0x7a, 0x5e, 0x07, 0x8a,
    0x5a, 0x0f, 0x28, 0xec, 0x96, 0xd5, 0x47, 0xbf, 0xee, 0x9a, 0xce, 0x80, 0x3a, 0xc0,
];

pub struct PaymentRouter(pub LdkRouter);

type LdkRouter =
    DefaultRouter<Arc<Graph>, Logger, Arc<RemoteKeys>, Arc<Mutex<Scorer>>, ProbabilisticScoringFeeParameters, Scorer>;

impl Router for PaymentRouter {
    fn find_route(
        &self,
        payer: &PublicKey,
        params: &RouteParameters,
        first_hops: Option<&[&ChannelDetails]>,
        in_flight: InFlightHtlcs,
    ) -> Result<Route, &'static str> {
        let mut asked = params.clone();
        let failed = &mut asked.payment_params.previously_failed_channels;
        let mut barred: HashSet<u64> = failed.iter().copied().collect();
        // Removes the aliases, because LDK searches the list for each channel of the graph.
        let is_open = |channel: &&ChannelDetails| !channel.outbound_scid_alias.is_some_and(|id| barred.remove(&id));
        let first_hops: Option<Vec<_>> = first_hops.map(|hops| hops.iter().copied().filter(is_open).collect());
        failed.retain(|id| barred.contains(id));
        let has_barred = failed.len() < params.payment_params.previously_failed_channels.len();
        let stand_in = PublicKey::from_slice(&NOBODY).map_err(|_| "the key that stands for us is not valid")?;
        if let Payee::Clear { node_id, route_hints, .. } = &mut asked.payment_params.payee {
            if node_id == payer {
                *node_id = stand_in;
            }
            // LDK would follow a hint through a channel of ours that is not among the first hops.
            for hint in route_hints.iter_mut().filter(|_| has_barred) {
                let through_us = hint.0.iter().rposition(|hop| hop.src_node_id == *payer);
                hint.0.drain(..through_us.map_or(0, |ours| ours + 1));
            }
        }
        let mut route = self.0.find_route(payer, &asked, first_hops.as_deref(), in_flight)?;
        for path in &mut route.paths {
            path.hops.iter_mut().filter(|hop| hop.pubkey == stand_in).for_each(|hop| hop.pubkey = *payer);
            add_final_expiry(path, &params.payment_params)?;
        }
        route.route_params = Some(params.clone());
        Ok(route)
    }

    fn create_blinded_payment_paths<T: Signing + Verification>(
        &self,
        recipient: PublicKey,
        first_hops: Vec<ChannelDetails>,
        tlvs: ReceiveTlvs,
        amount_msat: Option<u64>,
        secp: &Secp256k1<T>,
    ) -> Result<Vec<BlindedPaymentPath>, ()> {
        self.0.create_blinded_payment_paths(recipient, first_hops, tlvs, amount_msat, secp)
    }
}

fn add_final_expiry(path: &mut Path, params: &PaymentParameters) -> Result<(), &'static str> {
    let total: u32 = path.hops.iter().map(|hop| hop.cltv_expiry_delta).sum();
    let (Payee::Blinded { route_hints, .. }, Some(tail), Some(last)) =
        (&params.payee, &mut path.blinded_tail, path.hops.last_mut())
    else {
        return Ok(());
    };
    let is_used =
        |hint: &&BlindedPaymentPath| hint.blinded_hops().len() == 1 && hint.blinding_point() == tail.blinding_point;
    let demanded = route_hints.iter().find(is_used).map_or(0, |hint| u32::from(hint.payinfo.cltv_expiry_delta));
    // Near the limit, the random blocks count towards the demand.
    let added = demanded.min(params.max_total_cltv_expiry_delta.saturating_sub(total));
    if tail.excess_final_cltv_expiry_delta + added < demanded {
        return Err("the payee demands a later expiry than the payment's limit allows");
    }
    tail.excess_final_cltv_expiry_delta += added;
    last.cltv_expiry_delta += added;
    Ok(())
}

#[cfg(test)]
mod tests {
    use holdfast_wire::bolt8::Keypair;
    use lightning::{
        blinded_path::{BlindedHop, payment::BlindedPayInfo},
        routing::router::{BlindedTail, RouteHop},
        types::features::{BlindedHopFeatures, ChannelFeatures, NodeFeatures},
    };

    use super::*;

    /// The blocks of the last hop and of the onion, if LDK has added 6 at random.
    fn expiry(blinded_hops: usize, cltv_expiry_delta: u16) -> Option<[u32; 2]> {
        let key = Keypair::random().public;
        let hops = vec![BlindedHop { blinded_node_id: key, encrypted_payload: vec![] }; blinded_hops];
        let payinfo = BlindedPayInfo {
            fee_base_msat: 0,
            fee_proportional_millionths: 0,
            cltv_expiry_delta,
            htlc_minimum_msat: 0,
            htlc_maximum_msat: 1000,
            features: BlindedHopFeatures::empty(),
        };
        let hint = BlindedPaymentPath::from_blinded_path_and_payinfo(key, key, hops.clone(), payinfo);
        let hop = RouteHop {
            pubkey: key,
            node_features: NodeFeatures::empty(),
            short_channel_id: 1,
            channel_features: ChannelFeatures::empty(),
            fee_msat: 0,
            cltv_expiry_delta: 6,
            maybe_announced_channel: true,
        };
        let tail = BlindedTail {
            trampoline_hops: vec![],
            hops,
            blinding_point: key,
            excess_final_cltv_expiry_delta: 6,
            final_value_msat: 1000,
        };
        let mut path = Path { hops: vec![hop], blinded_tail: Some(tail) };
        add_final_expiry(&mut path, &PaymentParameters::blinded(vec![hint])).ok()?;
        Some([path.hops[0].cltv_expiry_delta, path.blinded_tail?.excess_final_cltv_expiry_delta])
    }

    #[test]
    fn a_path_of_one_hop_gets_the_expiry_that_it_demands_within_our_limit() {
        assert_eq!(expiry(1, 144), Some([150; 2]));
        assert_eq!(expiry(1, 1008), Some([1008; 2]));
        assert_eq!(expiry(1, 1009), None);
        // LDK has counted the demand of a longer one itself.
        assert_eq!(expiry(2, 144), Some([6; 2]));
    }
}

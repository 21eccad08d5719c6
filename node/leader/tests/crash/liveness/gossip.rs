//! The hostile peer signs gossip with each boundary value. Our node takes it in, and must still find its customer.
//!
//! The harness runs no loop for gossip, so this gives the product's intake and router a graph of their own.

use std::{
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use bitcoin::{
    Amount, Network, TxOut,
    secp256k1::{PublicKey, SECP256K1, SecretKey},
};
use holdfast_gossip::{
    Graph,
    funding::{Announced, Funding},
    intake::Intake,
    logger::TracingLogger,
    payment_router::PaymentRouter,
};
use holdfast_hub::Graph as _;
use holdfast_rig::soon;
use holdfast_wire::{
    gossip::Gossip,
    testing::{Channel, node_announcement},
};
use lightning::routing::router::{PaymentParameters, RouteParameters};

use super::{cases::Case, in_run, messages::Message, peer::Role, run::Run, scenarios::Scenario, sockets::keypair};

#[test]
fn p9_no_gossip_keeps_our_node_from_finding_its_customer() {
    let (_, result) = in_run(1, |run| {
        run.connect(Role::Hostile);
        run.open(true, &Case::honest(Scenario::WeOpen));
        let hostile = run.hostile.node.keys.get_node_secret_key();
        let accomplice = SecretKey::from_slice(&[7; 32]).unwrap();
        let mut both = [hostile, accomplice];
        both.sort_by_key(|key| key.public_key(SECP256K1).serialize());
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() as u32;
        let channel = Channel::new(1 << 40, both.each_ref().map(keypair));
        let [announcement, first, second] = channel.gossip(now);
        let (own, other) = if both[0] == hostile { (first, second) } else { (second, first) };
        let honest = [announcement, own, node_announcement(&keypair(&hostile), now), other];
        let mut detours = 0;
        for (index, signers) in [&both[..], &[hostile], &[hostile]].into_iter().enumerate() {
            let bytes = honest[index].encode();
            let message = Message::of(&bytes);
            for edit in message.layout.edits() {
                let edited = message.encode(message.parse(&bytes), Some(&edit), &run.names(), signers);
                let Some(edited) = Gossip::decode(&edited) else { continue };
                let mut all = honest.clone();
                all[index] = edited;
                let router = run.router_after(all);
                assert!(run.has_route(&router, run.customer.node.id), "{} with {edit:?}", message.name);
                detours += u32::from(run.has_route(&router, accomplice.public_key(SECP256K1)));
            }
        }
        assert!(detours > 50, "the router has used the peer's gossip only {detours} times");
    });
    result.unwrap();
}

impl Run<'_> {
    fn router_after(&self, gossip: [Gossip; 4]) -> PaymentRouter {
        let graph = Arc::new(Graph::new(Network::Regtest, Arc::new(TracingLogger)));
        let found = |it: Announced| Funding::Now(Some(TxOut { value: Amount::ONE_BTC, script_pubkey: it.script }));
        let (intake, work) = Intake::new(graph.clone(), Box::new(move |it| Box::pin(async move { found(it) })));
        // The intake keeps the order, so another channel marks the end.
        let strangers = [8, 9].map(|byte| keypair(&SecretKey::from_slice(&[byte; 32]).unwrap()));
        let mark = Gossip::Channel(Channel::new(2 << 40, strangers).announcement().into());
        let runtime = &self.around.bitcoind.runtime;
        let (work, mut changes) = (runtime.spawn(work), intake.changes());
        runtime.block_on(soon(async {
            for message in gossip.into_iter().chain([mark.clone()]) {
                intake.offers().send(message).await.unwrap();
            }
            while changes.recv().await.unwrap().messages != [mark.encode()] {}
        }));
        work.abort();
        PaymentRouter::new(graph, Default::default(), Default::default(), self.ours.keys.remote.clone())
    }

    fn has_route(&self, router: &PaymentRouter, payee: PublicKey) -> bool {
        let params = RouteParameters::from_payment_params_and_value(PaymentParameters::from_node_id(payee, 42), 1000);
        let channels = self.ours.manager.list_usable_channels();
        router.route(None, &params, &channels.iter().collect::<Vec<_>>()).is_ok()
    }
}

//! One trace covers an operator's call, the commit and the signature.

use std::{collections::HashMap, time::Duration};

use anyhow::Result;
use holdfast_local::Probe;
use holdfast_softhsm_tests::Scene;

use super::collector::{Collector, Seen};

/// The programs export spans every five seconds.
const EXPORTED: Duration = Duration::from_secs(40);

/// The call that serves all channels after a commit. A channel's first signature in a term has a call of its own, which
/// LDK may make outside of the trace.
const SIGNED: &str = "advance";

/// Each span is the parent of the one before it: the API call, the commit that it waits for, and the signature of the
/// peer's commitment in the replica and in the signer.
const CHAIN: [(&str, &str); 4] = [
    ("holdfast-signer", SIGNED),
    ("holdfast-node", SIGNED),
    ("holdfast-node", "commit"),
    ("holdfast-node", "PayInvoice"),
];

pub async fn one_trace_covers_pay_commit_and_signer(scene: &Scene, collector: &Collector) -> Result<()> {
    scene
        .wait_for("a trace from the payment to the signer", EXPORTED, async || {
            let seen = collector.seen();
            let names = || seen.iter().map(|seen| format!("{} {}", seen.program, seen.span.name)).collect::<Vec<_>>();
            Ok(Probe::when(whole(&seen), (), || format!("spans so far: {:?}", names())))
        })
        .await?;
    for Seen { program, instance, span } in collector.seen() {
        anyhow::ensure!(!instance.is_empty(), "{program} sends no service.instance.id");
        // Spans must not contain data of payments or peers.
        for attribute in &span.attributes {
            let known = ["calls", "busy_ns", "idle_ns", "level"].contains(&attribute.key.as_str());
            anyhow::ensure!(known, "{program} {} has the attribute {attribute:?}", span.name);
        }
        anyhow::ensure!(span.events.is_empty(), "{program} {} has events: {:?}", span.name, span.events);
    }
    Ok(())
}

fn whole(seen: &[Seen]) -> bool {
    let by_id: HashMap<&[u8], &Seen> = seen.iter().map(|seen| (&seen.span.span_id[..], seen)).collect();
    let is = |seen: &Seen, (program, name): (&str, &str)| seen.program == program && seen.span.name == name;
    seen.iter().filter(|last| is(last, CHAIN[0])).any(|last| {
        let parent = |span: &Seen| by_id.get(&span.span.parent_span_id[..]).copied();
        let chain: Vec<&Seen> = std::iter::successors(Some(last), |span| parent(span)).collect();
        let whole = chain.len() == CHAIN.len() && chain.iter().zip(CHAIN).all(|(span, wanted)| is(span, wanted));
        let one = chain.iter().all(|span| span.span.trace_id == last.span.trace_id);
        let commit = chain.get(2).map(|commit| &commit.span.span_id);
        let written = seen.iter().any(|seen| seen.span.name == "postgres" && Some(&seen.span.parent_span_id) == commit);
        whole && one && written
    })
}

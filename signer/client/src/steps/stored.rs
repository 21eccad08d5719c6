//! The record that the program stores with each batch, for the next leader.

use bitcoin::hashes::Hash;
use holdfast_proto::{
    error::Error,
    lightning::{outpoint_to_wire, parse},
    signer::v1,
};
use prost::Message;

use super::{Details, Stage, State, keys_id};

/// Earlier versions store and read an `AdvanceRequest` with nothing but steps, and skip the other fields.
#[derive(Message)]
struct Stored {
    #[prost(message, repeated, tag = "2")]
    facts: Vec<v1::Step>,
    /// Positions in `facts`.
    #[prost(uint32, repeated, tag = "100")]
    unlisted: Vec<u32>,
    #[prost(message, repeated, tag = "101")]
    unsigned: Vec<Unsigned>,
}

#[derive(Message)]
struct Unsigned {
    #[prost(message, optional, tag = "1")]
    funding: Option<v1::OutPoint>,
    #[prost(bytes = "vec", tag = "2")]
    txid: Vec<u8>,
    #[prost(message, repeated, tag = "3")]
    trimmed: Vec<v1::Htlc>,
    #[prost(message, optional, tag = "4")]
    outcomes: Option<v1::Outcomes>,
}

impl State {
    pub(super) fn encode(&self) -> Vec<u8> {
        let unlisted = (0..).zip(&self.facts).filter(|(_, fact)| fact.stage == Stage::Unlisted);
        let unsigned = self.unsigned.iter().map(|(funding, (txid, details))| Unsigned {
            funding: Some(outpoint_to_wire(funding)),
            txid: txid.to_byte_array().to_vec(),
            trimmed: details.trimmed.clone(),
            outcomes: details.outcomes.clone(),
        });
        let stored = Stored {
            facts: self.facts.iter().map(|fact| v1::Step { call: Some(fact.call.clone()) }).collect(),
            unlisted: unlisted.map(|(position, _)| position).collect(),
            unsigned: unsigned.collect(),
        };
        stored.encode_to_vec()
    }

    pub(super) fn restore(&mut self, stored: &[u8]) -> Result<(), Error> {
        let Stored { facts, unlisted, unsigned } =
            Stored::decode(stored).map_err(|error| Error::misuse("stored", error.to_string()))?;
        for (position, step) in (0..).zip(facts) {
            let call = parse::required("call", &step.call)?;
            let channel = *parse::required("channel", &keys_id(call))?;
            self.add(channel, call.clone(), if unlisted.contains(&position) { Stage::Unlisted } else { Stage::Ready });
        }
        for Unsigned { funding, txid, trimmed, outcomes } in unsigned {
            let funding = parse::outpoint("funding", parse::required("funding", &funding)?)?;
            self.unsigned.insert(funding, (parse::txid("txid", &txid)?, Details { trimmed, outcomes }));
        }
        Ok(())
    }
}

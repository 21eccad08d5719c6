//! Finds payment instructions in the DNS (BIP 353). The resolver only collects the records: their DNSSEC signatures are
//! verified here, up to the root.

use std::{
    fs, io,
    net::{IpAddr, SocketAddr},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use dnssec_prover::{
    query::{ProofBuilder, ProofBuildingError, QueryBuf},
    rr::{self, RR, TXT_TYPE},
    ser::parse_rr_stream,
    validation::{ValidationError, VerifiedRRStream, verify_rr_stream},
};
use holdfast_orders::payee::{Name, Payee};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

use crate::{Cause, Failure};

const PATIENCE: Duration = Duration::from_secs(5);
const SCHEME: &[u8] = b"bitcoin:";

/// Why the DNS gives no payee.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum NoRecord {
    /// There is none, or none that can be verified.
    Absent(String),
    /// The resolver has failed.
    Unanswered(String),
    /// There is one, and it must not be used.
    Invalid(String),
}

impl NoRecord {
    pub(super) fn failure(self, name: &Name) -> Failure {
        let (cause, why) = match self {
            Self::Absent(why) => (Cause::NoRecord, why),
            Self::Unanswered(why) => (Cause::Resolver, why),
            Self::Invalid(why) => (Cause::Payee, why),
        };
        Failure::new(cause, format!("{name} in the DNS: {why}; nothing was paid"))
    }
}

pub(super) async fn payee(resolver: Option<SocketAddr>, name: &Name) -> Result<Payee, NoRecord> {
    let name = rr::Name::try_from(format!("{}.user._bitcoin-payment.{}.", name.user, name.domain))
        .map_err(|()| NoRecord::Absent("no record can have this name".into()))?;
    let resolvers = match resolver {
        Some(resolver) => vec![resolver],
        None => system_resolvers(&fs::read_to_string("/etc/resolv.conf").unwrap_or_default()),
    };
    let records = first_answer(&resolvers, &name).await?;
    let verified = verify_rr_stream(&records).map_err(|error| match error {
        ValidationError::UnsupportedAlgorithm => NoRecord::Absent("its DNSSEC algorithm is not supported".into()),
        _ => NoRecord::Invalid("its DNSSEC signatures are not valid".into()),
    })?;
    instructions(&verified, &name, SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs())
}

/// Like the C library, this uses at most three resolvers.
fn system_resolvers(resolv_conf: &str) -> Vec<SocketAddr> {
    let address = |line: &str| line.strip_prefix("nameserver")?.split_whitespace().next()?.parse::<IpAddr>().ok();
    resolv_conf.lines().filter_map(address).map(|address| SocketAddr::new(address, 53)).take(3).collect()
}

/// Asks the resolvers in turn. In a race, one without DNSSEC would win, and deny that a signed record exists.
async fn first_answer(resolvers: &[SocketAddr], name: &rr::Name) -> Result<Vec<RR>, NoRecord> {
    let mut failure = "/etc/resolv.conf names no resolver".to_owned();
    for resolver in resolvers {
        failure = match timeout(PATIENCE, collect(*resolver, name)).await {
            Ok(Err(NoRecord::Unanswered(why))) => why,
            Ok(answer) => return answer,
            Err(_) => format!("{resolver} gave no answer in {PATIENCE:?}"),
        };
    }
    Err(NoRecord::Unanswered(failure))
}

/// The TXT records of `name`, and all records that prove them. They are too large for UDP.
async fn collect(resolver: SocketAddr, name: &rr::Name) -> Result<Vec<RR>, NoRecord> {
    let failed = |why: &dyn std::fmt::Display| NoRecord::Unanswered(format!("the resolver {resolver}: {why}"));
    let mut stream = TcpStream::connect(resolver).await.map_err(|error| failed(&error))?;
    let (mut proof, first) = ProofBuilder::new(name, TXT_TYPE);
    let mut queries = vec![first];
    while let Some(query) = queries.pop() {
        let answer = exchange(&mut stream, &query).await.map_err(|error| failed(&error))?;
        queries.extend(proof.process_response(&answer).map_err(|error| match error {
            ProofBuildingError::NoSuchName => NoRecord::Absent("there is no such name".into()),
            ProofBuildingError::Unauthenticated => NoRecord::Absent("there is no record that DNSSEC proves".into()),
            other => failed(&other),
        })?);
    }
    let (proof, _) = proof.finish_proof().map_err(|()| failed(&"the proof needs too many records"))?;
    parse_rr_stream(&proof).map_err(|()| failed(&"its records cannot be read"))
}

async fn exchange(stream: &mut TcpStream, query: &[u8]) -> io::Result<QueryBuf> {
    // A query has one name of at most 255 bytes.
    stream.write_all(&[&(query.len() as u16).to_be_bytes(), query].concat()).await?;
    let mut answer = QueryBuf::new_zeroed(stream.read_u16().await?);
    stream.read_exact(&mut answer).await?;
    Ok(answer)
}

fn instructions(verified: &VerifiedRRStream<'_>, name: &rr::Name, now_s: u64) -> Result<Payee, NoRecord> {
    let invalid = |why: &str| NoRecord::Invalid(why.into());
    if !(verified.valid_from..=verified.expires).contains(&now_s) {
        return Err(invalid("its DNSSEC signatures are not valid now: is this machine's clock right?"));
    }
    let uri = |record: &RR| match record {
        RR::Txt(txt) => Some(txt.data.as_vec())
            .filter(|text| text.get(..SCHEME.len()).is_some_and(|start| start.eq_ignore_ascii_case(SCHEME))),
        _ => None,
    };
    let mut uris: Vec<Vec<u8>> = verified.resolve_name(name).into_iter().filter_map(uri).collect();
    uris.dedup();
    match &uris[..] {
        [] => Err(NoRecord::Absent("it has no payment instructions".into())),
        [uri] => String::from_utf8_lossy(uri).parse().map_err(|why| invalid(&format!("its record {why}"))),
        _ => Err(invalid("it has several records with payment instructions")),
    }
}

#[cfg(test)]
mod tests {
    use dnssec_prover::rr::{CName, Txt};
    use tokio::net::TcpListener;

    use super::*;

    fn name(text: &str) -> rr::Name {
        text.try_into().unwrap()
    }

    fn txt(at: &str, text: &str) -> RR {
        Txt { name: name(at), data: text.try_into().unwrap() }.into()
    }

    /// Only the DNS root could sign records for a test, so these count as verified.
    fn found(records: &[RR], now_s: u64) -> Result<Payee, NoRecord> {
        let verified_rrs = records.iter().collect();
        let verified = VerifiedRRStream { verified_rrs, valid_from: 10, expires: 20, max_cache_ttl: 1 };
        instructions(&verified, &name("a.example."), now_s)
    }

    #[test]
    fn exactly_one_current_record_of_the_name_counts() {
        // Longer than the 255 bytes of one string in a record.
        let offer = format!("lno1{}", "q".repeat(400));
        let ours = |at| txt(at, &format!("BITCOIN:?lno={offer}"));
        let alias = CName { name: name("a.example."), canonical_name: name("b.example.") }.into();
        let theirs = |at| txt(at, "bitcoin:bcrt1qx");
        for records in [
            vec![txt("a.example.", "v=spf1"), ours("a.example."), theirs("b.example.")],
            vec![alias, ours("b.example.")],
        ] {
            assert_eq!(found(&records, 15), Ok(Payee { offer: Some(offer.clone()), ..Payee::default() }));
            for now_s in [9, 21] {
                assert!(matches!(found(&records, now_s), Err(NoRecord::Invalid(_))));
            }
        }
        assert!(matches!(found(&[ours("b.example.")], 15), Err(NoRecord::Absent(_))));
        assert!(matches!(found(&[ours("a.example."), theirs("a.example.")], 15), Err(NoRecord::Invalid(_))));
    }

    #[test]
    fn the_systems_resolvers_are_those_that_have_an_address() {
        let file = "#nameserver 192.0.2.1\nsearch example\nnameserver fe80::1%eth0\nnameserver\t192.0.2.2 # ours\n\
                    nameserver 192.0.2.3\n";
        assert_eq!(system_resolvers(file), [2, 3].map(|host: u8| SocketAddr::from(([192, 0, 2, host], 53))));
    }

    #[tokio::test]
    async fn p10_a_silent_resolver_does_not_hide_the_next() {
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let live = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let resolvers = [&silent, &live, &silent].map(|listener| listener.local_addr().unwrap());
        tokio::spawn(async move {
            let (mut stream, _) = live.accept().await.unwrap();
            let length = stream.read_u16().await.unwrap();
            let mut message = vec![0u8; usize::from(length)];
            stream.read_exact(&mut message).await.unwrap();
            // These flags turn the query into the answer NXDOMAIN.
            message[2..4].copy_from_slice(&[0x81, 0xa3]);
            stream.write_u16(length).await.unwrap();
            stream.write_all(&message).await.unwrap();
        });
        let failure = first_answer(&resolvers, &name("a.example.")).await.err();
        assert_eq!(failure, Some(NoRecord::Absent("there is no such name".into())));
    }
}

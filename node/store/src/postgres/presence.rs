//! Lets the replicas' processes show each other who they are and how they are set up. Nothing here decides who leads.
//!
//! Each fact is a shared advisory lock of the reading session: its first key says which fact, and its second has the
//! value. That writes nothing, needs no term, and ends with the session.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv6Addr, SocketAddr},
};

use bitcoin::hashes::{Hash, sha256};
use holdfast_model::ReadError;
use tokio_postgres::Row;

use super::{
    activity::PREFIX,
    read::{HEIGHTS, PgReader},
};

/// What one process shows of itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Presence {
    /// The replica's name. Others see a long one shortened.
    pub name: String,
    /// A random number, which tells this process from earlier ones on its machine.
    pub process: u32,
    /// Rises while the process lives. A session can outlast its process.
    pub beat: u32,
    /// Where its API listens.
    pub address: SocketAddr,
    /// A hash of each setting, by its name. Others see only the settings that they show themselves.
    pub settings: BTreeMap<String, u32>,
    /// Whether its last rehearsal of a takeover has failed.
    pub has_failed_rehearsal: bool,
}

/// What one session shows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PresenceRow {
    pub presence: Presence,
    /// Tells apart two names that are shortened to the same.
    pub name_hash: u32,
    /// The height of its chain, if it stands by and reaches a signer.
    pub standby_height: Option<u32>,
    /// Whether the fronts reach that standby too.
    pub has_front: bool,
}

/// The first keys of the facts. All are negative, and the settings have those below [`FIRST_FACT`].
const FIRST_FACT: i32 = -64;
const NAME: i32 = FIRST_FACT;
const PROCESS: i32 = FIRST_FACT + 1;
const BEAT: i32 = FIRST_FACT + 2;
const PORT: i32 = FIRST_FACT + 3;
/// The address as IPv6, most significant part first.
const IP: [i32; 4] = [FIRST_FACT + 4, FIRST_FACT + 5, FIRST_FACT + 6, FIRST_FACT + 7];
/// A process shows this fact only while it is true.
const FAILED_REHEARSAL: i32 = FIRST_FACT + 8;

/// A session has its name from [`PgReader::activity`].
const SESSIONS: &str =
    "SELECT substr(application_name, length($1::text) + 1), array_agg(classid::int), array_agg(objid::int)
    FROM pg_locks JOIN pg_stat_activity USING (pid)
    WHERE locktype = 'advisory' AND objsubid = 2 AND datname = current_database() AND starts_with(application_name, $1)
    GROUP BY pid, application_name";

impl PgReader {
    /// Shows `own` to the other replicas, and returns what each session shows, including this one.
    pub async fn exchange_presence(&self, own: &Presence) -> Result<Vec<PresenceRow>, ReadError> {
        let settings: Vec<_> = own.settings.keys().map(|name| (name, class_of_setting(name))).collect();
        let ip = match own.address.ip() {
            IpAddr::V4(ip) => ip.to_ipv6_mapped(),
            IpAddr::V6(ip) => ip,
        };
        let mut facts =
            vec![(NAME, hash(&own.name)), (PROCESS, own.process), (BEAT, own.beat), (PORT, own.address.port().into())];
        facts.extend(IP.into_iter().zip([96, 64, 32, 0].map(|shift| (ip.to_bits() >> shift) as u32)));
        facts.extend(own.has_failed_rehearsal.then_some((FAILED_REHEARSAL, 0)));
        facts.extend(settings.iter().map(|(name, class)| (*class, own.settings[*name])));
        let locks = facts.into_iter().map(|(class, value)| (class, value.cast_signed()));
        self.hold_shared_locks(i32::MIN..=-1, locks.collect()).await?;

        let decode = |row: &Row| {
            let values = row.try_get::<_, Vec<i32>>(2)?.into_iter().map(i32::cast_unsigned);
            let facts = row.try_get::<_, Vec<i32>>(1)?.into_iter().zip(values).collect();
            Ok(presence_row(row.try_get(0)?, &facts, &settings))
        };
        Ok(self.lookup(SESSIONS, &[&PREFIX], decode).await?.into_iter().flatten().collect())
    }
}

/// Returns `None` for a session that shows no presence.
fn presence_row(name: String, facts: &BTreeMap<i32, u32>, settings: &[(&String, i32)]) -> Option<PresenceRow> {
    let fact = |class: i32| facts.get(&class).copied();
    let ip = IP.into_iter().try_fold(0u128, |ip, class| Some((ip << 32) | u128::from(fact(class)?)))?;
    let presence = Presence {
        name,
        process: fact(PROCESS)?,
        beat: fact(BEAT)?,
        address: SocketAddr::new(Ipv6Addr::from_bits(ip).to_canonical(), fact(PORT)?.try_into().ok()?),
        settings: settings.iter().filter_map(|(name, class)| Some(((*name).clone(), fact(*class)?))).collect(),
        has_failed_rehearsal: fact(FAILED_REHEARSAL).is_some(),
    };
    Some(PresenceRow {
        presence,
        name_hash: fact(NAME)?,
        standby_height: fact(HEIGHTS + 1),
        has_front: fact(HEIGHTS + 2).is_some(),
    })
}

/// Depends only on the name, so that releases with different settings can compare those that they share.
fn class_of_setting(name: &str) -> i32 {
    i32::MIN + (hash(name) >> 2).cast_signed()
}

fn hash(text: &str) -> u32 {
    let [a, b, c, d, ..] = sha256::Hash::hash(text.as_bytes()).to_byte_array();
    u32::from_be_bytes([a, b, c, d])
}

//! Judges the signers.

use holdfast_doctor::{self as doctor, Check};
use holdfast_lightning::precautions::is_mainnet;
use holdfast_proto::{
    closing::FIRST_RESERVE_SAT,
    node::v1::{
        Finding,
        FindingSeverity::{Note, Outage, Risk},
    },
};
use holdfast_signer_client::{
    OneSigner,
    v1::{GetNodeInfoResponse as Info, Watchtower},
};

use super::{Answer, at_ms};

pub(super) fn judge(signers: &[Answer<Info>], us: &str) -> Vec<Finding> {
    let mut all = Vec::new();
    let mut first: Option<(&str, &Info)> = None;
    for Answer { subject, asked, result } in signers {
        let info = match result {
            Ok(info) => info,
            Err(why) => {
                all.push(DOWN.found(subject, why));
                continue;
            }
        };
        if !info.not_ready_reason.is_empty() {
            all.push(DOWN.found(subject, &info.not_ready_reason));
        }
        let (other, others) = *first.get_or_insert((subject, info));
        all.extend(difference(info, others).map(|what| DIFFERS.found(subject, format!("it has {what} than {other}"))));
        let Some(setup) = &info.setup else { continue };
        all.extend(doctor::clock(subject, at_ms(setup.clock_ms), *asked, us));
        all.extend(doctor::certificate(subject, at_ms(setup.certificate_expires_ms), asked.after));
        if !setup.unconfined_reason.is_empty() {
            all.push(UNCONFINED.found(subject, &setup.unconfined_reason));
        }
        if setup.guard_has_one_copy {
            all.push(GUARD.found(subject, "it accepts a guard without a second copy"));
        }
        all.extend(setup.watchtower.iter().flat_map(|tower| of_watchtower(tower, subject)));
    }
    let infos = || signers.iter().filter_map(|signer| signer.result.as_ref().ok());
    if let Some(info) = infos().find(|info| !info.paused_by.is_empty()) {
        all.push(PAUSED.found("signers", format!("{} has paused signing", info.paused_by)));
    }
    all.extend(infos().next().into_iter().flat_map(of_new_node));
    let is_sealed = |signer: &&Answer<Info>| {
        signer.result.as_ref().is_ok_and(|info| info.setup.as_ref().is_some_and(|it| it.sealed))
    };
    if signers.iter().any(|signer| is_sealed(&signer)) {
        for signer in signers.iter().filter(|signer| signer.result.is_ok()) {
            all.push(match is_sealed(&signer) {
                true => SEALED.found(&signer.subject, "it says that it is sealed"),
                false => UNSEALED.found(&signer.subject, "it is not sealed, although another signer is"),
            });
        }
    }
    if signers.len() == 1 {
        all.push(SINGLE.found("signers", "the replicas know only one"));
    }
    // A signer that does not answer may be the watchtower.
    if infos().filter(|info| info.setup.as_ref().is_some_and(|setup| !setup.has_bitcoind)).count() == signers.len() {
        all.push(WATCHTOWER.found("signers", "none has a bitcoind of its own"));
    }
    all
}

pub(super) fn judge_speed(signer: &OneSigner, us: &str) -> Option<Finding> {
    of_slowness(signer.endpoint(), signer.slowness(), us)
}

fn of_slowness(endpoint: &str, slowness: Option<std::time::Duration>, us: &str) -> Option<Finding> {
    let ms = slowness?.as_millis();
    let finding = format!("it answers {ms} ms later than another signer, so {us} asks it last");
    Some(SLOW.found(&format!("signer {endpoint}"), finding))
}

fn of_watchtower(tower: &Watchtower, subject: &str) -> Vec<Finding> {
    let Watchtower { problem, reserve_sat, reserve_needed_sat, stuck_claims } = tower;
    let short_sat = reserve_sat.filter(|sat| sat < reserve_needed_sat);
    let rows = [
        (!problem.is_empty()).then(|| BLIND.found(subject, problem)),
        short_sat.map(|sat| RESERVE.found(subject, format!("it has {sat}sat, and needs {reserve_needed_sat}sat"))),
        (*stuck_claims > 0)
            .then(|| STUCK.found(subject, format!("claims that it cannot publish or pay for: {stuck_claims}"))),
    ];
    rows.into_iter().flatten().collect()
}

fn of_new_node(info: &Info) -> Vec<Finding> {
    let mut all = Vec::new();
    if info.seed_lacks_backup {
        let check = if is_mainnet(info) { BACKUP } else { Check { severity: Note, ..BACKUP } };
        all.push(check.found("signers", "nobody has backed up the seed"));
    }
    if info.reserve_lacks_funds && is_mainnet(info) {
        let why = format!("the node gets no channel until the watchtower reserve has held {FIRST_RESERVE_SAT}sat");
        all.push(RESERVE.found("signers", why));
    }
    all
}

fn difference(one: &Info, other: &Info) -> Option<&'static str> {
    let rules = one.setup.as_ref().zip(other.setup.as_ref());
    let rows = [
        ((&one.node_id, &one.network) != (&other.node_id, &other.network), "another node id or network"),
        (one.version != other.version, "another version"),
        (rules.is_some_and(|(one, other)| one.rules_digest != other.rules_digest), "other [rules]"),
    ];
    rows.into_iter().find_map(|(differs, what)| differs.then_some(what))
}

const DOWN: Check = Check {
    name: "signer-down",
    severity: Outage,
    risk: "payments wait if no other signer works",
    remedy: "start it; its log says what it lacks: docs/how-to/monitor.md#ask-the-doctor",
};
const PAUSED: Check = Check {
    name: "signer-paused",
    severity: Outage,
    risk: "payments wait, and HTLCs in flight have deadlines",
    remedy: "when the danger is over, run `holdfast signer resume`",
};
const BACKUP: Check = Check {
    name: "seed-backup",
    severity: Risk,
    risk: "one lost disk or key would lose all money, so a node on bitcoin gives out no address, and gets no channel",
    remedy: "run `holdfast-signer backup` on a signer",
};
const SINGLE: Check = Check {
    name: "signer-single",
    severity: Risk,
    risk: "payments wait while it is down. If its disk has the guard and fails, you must close all channels",
    remedy: "add a second one: docs/how-to/high-availability.md#several-signers",
};
const SLOW: Check = Check {
    name: "signer-slow",
    severity: Risk,
    risk: "payments slow down if the faster signers fail",
    remedy: "check the load on its machine, and the network between it and the replica",
};
const DIFFERS: Check = Check {
    name: "signer-differs",
    severity: Risk,
    risk: "one signer may refuse what the other has allowed",
    remedy: "give all signers the same keys, program and [rules]",
};
const UNCONFINED: Check = Check {
    name: "signer-confinement",
    severity: Risk,
    risk: "an attacker who takes over the process can reach more of its machine",
    remedy: "use a newer kernel: docs/how-to/install.md#protect-the-signers-machine",
};
const SEALED: Check = Check {
    name: "signer-sealed",
    severity: Note,
    risk: "a replica can lie about that, and only the machine's TPM can prove it",
    remedy: "run `holdfast sealed attest`: docs/how-to/sealed-signer.md",
};
const UNSEALED: Check = Check {
    name: "signer-unsealed",
    severity: Risk,
    risk: "root on its machine can take the seed, which defeats the sealed signers",
    remedy: "replace it with a sealed one: docs/how-to/sealed-signer.md",
};
const GUARD: Check = Check {
    name: "guard-copies",
    severity: Risk,
    risk: "if you lose the guard's machine, you must close all channels",
    remedy: "add a synchronous standby, and remove `copies` from [guard.postgres]: docs/how-to/high-availability.md#several-signers",
};
const WATCHTOWER: Check = Check {
    name: "watchtower",
    severity: Note,
    risk: "a hijacked leader can hide blocks from the signers, and nobody else defends the channels",
    remedy: "give the signers a bitcoind: docs/how-to/watchtower.md",
};
const BLIND: Check = Check {
    name: "watchtower-down",
    severity: Risk,
    risk: "if the replicas fail or are hijacked, this signer defends no channel",
    remedy: "repair its bitcoind or its access to the login file, or reset its chain after a deep reorganisation: docs/how-to/watchtower.md",
};
const RESERVE: Check = Check {
    name: "watchtower-reserve",
    severity: Risk,
    risk: "it cannot pay for closing a channel, so payments in flight can be lost",
    remedy: "fund the watchtower reserve: docs/how-to/watchtower.md",
};
const STUCK: Check = Check {
    name: "watchtower-stuck",
    severity: Outage,
    risk: "they may miss their deadlines",
    remedy: "the signer's log says why; usually the watchtower reserve needs funds now: docs/how-to/watchtower.md",
};

#[cfg(test)]
mod tests {
    use holdfast_signer_client::v1::Setup;

    use super::{super::testing::*, *};

    #[test]
    fn a_slow_signer_is_a_risk_that_names_its_delay() {
        assert!(of_slowness("one:9911", None, "replica a").is_none());
        let found = of_slowness("one:9911", Some(std::time::Duration::from_millis(318)), "replica a").unwrap();
        assert_eq!((&*found.check, &*found.subject, found.severity()), ("signer-slow", "signer one:9911", Risk));
        assert!(found.finding.contains("318 ms later"), "{}", found.finding);
    }

    fn well() -> Info {
        let setup =
            Setup { clock_ms: NOW_MS, certificate_expires_ms: 2 * NOW_MS, has_bitcoind: true, ..Default::default() };
        Info { setup: Some(setup), ..Default::default() }
    }

    fn setup(info: &mut Info) -> &mut Setup {
        info.setup.as_mut().unwrap()
    }

    fn tower(info: &mut Info) -> &mut Watchtower {
        setup(info).watchtower.get_or_insert_default()
    }

    fn found(signers: Vec<Result<Info, String>>) -> String {
        checks(&judge(&answers(signers), "us"))
    }

    #[test]
    fn each_fault_of_one_of_two_signers_has_its_finding() {
        type Break = fn(&mut Info);
        let rows: [(Break, &str); 15] = [
            (|it| tower(it).problem = "does not allow submitpackage".into(), "watchtower-down"),
            (|it| tower(it).reserve_needed_sat = 1, ""),
            (|it| (tower(it).reserve_sat, tower(it).reserve_needed_sat) = (Some(0), 1), "watchtower-reserve"),
            (|it| tower(it).stuck_claims = 1, "watchtower-stuck"),
            (|it| it.setup = None, ""),
            (|it| setup(it).has_bitcoind = false, ""),
            (|it| it.not_ready_reason = "no token".into(), "signer-down"),
            (|it| it.paused_by = "alice".into(), "signer-paused"),
            (|it| it.node_id = vec![2], "signer-differs"),
            (|it| it.version = "2".into(), "signer-differs"),
            (|it| setup(it).rules_digest = vec![1], "signer-differs"),
            (|it| setup(it).clock_ms -= 11_000, "clock"),
            (|it| setup(it).certificate_expires_ms = NOW_MS + 1000, "certificate"),
            (|it| setup(it).unconfined_reason = "no Landlock".into(), "signer-confinement"),
            (|it| setup(it).guard_has_one_copy = true, "guard-copies"),
        ];
        for (damage, check) in rows {
            let mut info = well();
            damage(&mut info);
            assert_eq!(found(vec![Ok(well()), Ok(info)]), check);
        }
    }

    #[test]
    fn what_a_new_node_lacks_is_a_risk_only_on_bitcoin() {
        let severities = |network: &str| {
            let new = Info { network: network.into(), seed_lacks_backup: true, reserve_lacks_funds: true, ..well() };
            let found = judge(&answers(vec![Ok(new.clone()), Ok(new)]), "us");
            found.iter().map(|it| (it.check.clone(), it.severity())).collect::<Vec<_>>()
        };
        assert_eq!(severities("bitcoin"), [("seed-backup".into(), Risk), ("watchtower-reserve".into(), Risk)]);
        assert_eq!(severities("signet"), [("seed-backup".into(), Note)]);
    }

    #[test]
    fn each_sealed_signer_is_named_and_an_unsealed_one_beside_it_is_a_risk() {
        let mut sealed = well();
        setup(&mut sealed).sealed = true;
        assert_eq!(found(vec![Ok(sealed.clone()), Ok(sealed.clone())]), "signer-sealed signer-sealed");
        assert_eq!(found(vec![Ok(sealed), Ok(well())]), "signer-sealed signer-unsealed");
    }

    #[test]
    fn a_watchtower_is_missed_only_if_every_signer_says_so() {
        let mut blind = well();
        setup(&mut blind).has_bitcoind = false;
        assert_eq!(found(vec![Ok(blind.clone())]), "signer-single watchtower");
        assert_eq!(found(vec![Ok(blind), Err("refused".into())]), "signer-down");
    }
}

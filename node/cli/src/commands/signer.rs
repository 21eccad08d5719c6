//! `holdfast signer`: calls the signers themselves, with the operator's own certificate.

mod limits_text;

use holdfast_net::HostPort;
use holdfast_ops::exit::Exit;
use holdfast_proto::{
    error::Error,
    node::v1::GetInfoRequest,
    signer::v1::{AllowRequest, GetStatusRequest, GetStatusResponse, Limit, SetLimitsRequest, SetPauseRequest},
    signers::{DailyAllowance, Signers, pass_amount, pass_id},
    tls::Credentials,
};
use serde_json::{Value, json};

use crate::{
    cluster::Cluster,
    failure::Failure,
    output::Output,
    settings::{Connection, Settings},
    shown::{fields, table},
};

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    signers: Addresses,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Args)]
pub struct Addresses {
    /// Address of a signer; may be repeated [env: HOLDFAST_SIGNERS, separated by commas] [default: those that the
    /// replicas use]
    #[arg(long = "signer", global = true, value_name = "HOST:PORT")]
    signers: Vec<HostPort>,
}

#[derive(Clone, Copy, Debug, clap::Subcommand)]
pub enum Command {
    /// Show the state of each signer
    Status,
    /// Pause signing at every signer, except for claims, penalties and force-closes
    Pause,
    /// End a pause
    Resume,
    /// Show the limits, or set the daily allowance: what the node may spend without an order
    #[command(subcommand)]
    Limits(LimitsCommand),
    /// Allow one request that exceeded a limit
    #[command(after_help = "The refusal names both values. docs/how-to/limits.md says what to check first.")]
    Allow {
        /// The most that the request may cost, such as 150000sat
        #[arg(value_parser = pass_amount)]
        amount: u64,
        /// The id from the refusal
        #[arg(value_parser = pass_id)]
        id: [u8; 32],
    },
}

#[derive(Clone, Copy, Debug, clap::Subcommand)]
pub enum LimitsCommand {
    /// Show what you can still spend today, an estimate of the worst day, and each limit with its use
    Show,
    /// Set the daily allowance, for all signers at once
    Set {
        /// Amount that the node may spend each day without an order. `default` means 5 % of the daily
        /// loss limit. Without one, it means 5 % of your balance in channels, and at least 100000sat
        #[arg(long, value_name = "AMOUNT")]
        daily_allowance: DailyAllowance,
    },
}

impl Addresses {
    pub async fn find(self, connection: Connection, interactive: bool) -> Result<(Signers, Credentials), Failure> {
        let settings = Settings::load_for_signers(connection, self.signers)?;
        let credentials = settings.credentials.clone();
        let mut endpoints: Vec<_> = settings.signers.iter().map(ToString::to_string).collect();
        if endpoints.is_empty() {
            let cluster = Cluster::new(settings, interactive);
            endpoints = cluster.on_any(async |mut c| c.get_info(GetInfoRequest {}).await).await?.signers;
        }
        if endpoints.is_empty() {
            return Err(Failure::new(Exit::Usage, "the replicas do not report the signers' addresses")
                .hint("pass --signer HOST:PORT, or set HOLDFAST_SIGNERS"));
        }
        Ok((Signers::new(endpoints, credentials.clone()), credentials))
    }
}

pub async fn run(connection: Connection, args: Args, interactive: bool) -> Result<Output, Failure> {
    let (signers, _) = args.signers.find(connection, interactive).await?;
    match args.command {
        Command::Status => Ok(status(&signers.statuses().await)),
        Command::Pause => set_pause(&signers, true).await,
        Command::Resume => set_pause(&signers, false).await,
        Command::Limits(command) => limits(&signers, command).await,
        Command::Allow { amount, id } => allow(&signers, amount, id).await,
    }
}

async fn allow(signers: &Signers, amount_sat: u64, id: [u8; 32]) -> Result<Output, Failure> {
    let request = AllowRequest { id: id.to_vec(), amount_sat };
    signers.on_any(request, async |mut c, request| c.allow(request).await).await.map_err(failure)?;
    let text = format!("allowed: the request with this id may cost {amount_sat}sat, within a day");
    Ok(Output::ok(json!({ "id": hex::encode(id), "amount_sat": amount_sat }), text))
}

async fn set_pause(signers: &Signers, paused: bool) -> Result<Output, Failure> {
    let set = signers.on_any(SetPauseRequest { paused }, async |mut c, request| c.set_pause(request).await);
    set.await.map_err(failure)?;
    let text = match paused {
        true => {
            "paused: all signers sign only claims, penalties and force-closes; `holdfast signer resume` ends the pause"
        }
        false => "resumed: all signers sign again",
    };
    Ok(Output::ok(json!({ "paused": paused }), text))
}

async fn limits(signers: &Signers, command: LimitsCommand) -> Result<Output, Failure> {
    if let LimitsCommand::Set { daily_allowance } = command {
        let request = SetLimitsRequest::from(daily_allowance);
        signers.on_any(request, async |mut c, request| c.set_limits(request).await).await.map_err(failure)?;
    }
    let get = signers.on_any(GetStatusRequest {}, async |mut c, request| c.get_status(request).await);
    let status = get.await.map_err(failure)?;
    let bounded = status.loss.filter(|loss| loss.bound_sat.is_some());
    let itemised = status.loss.filter(|loss| loss.closing_cost_sat.is_some());
    let placed = status.loss.filter(|loss| loss.channel_places.is_some());
    let describe = |Limit { name, limit_sat, used_sat, renews, set_by }: &Limit| json!({ "name": name, "used_sat": used_sat, "limit_sat": limit_sat, "renews": renews, "set_by": set_by });
    let limits: Vec<Value> = status.limits.iter().map(describe).collect();
    let json = json!({
        "daily_allowance_sat": status.daily_allowance_sat,
        "default_allowance": status.default_allowance,
        "spent_today_sat": status.spent_today_sat,
        "loss_bound_sat": bounded.and_then(|loss| loss.bound_sat),
        "lost_today_sat": bounded.map(|loss| loss.lost_today_sat),
        "at_risk_sat": bounded.map(|loss| loss.at_risk_sat),
        "in_use_sat": bounded.map(|loss| loss.lost_today_sat.saturating_add(loss.at_risk_sat)),
        "defended_fee_rate_sat_per_vb": bounded.map(|loss| loss.defended_fee_rate_sat_per_vb),
        "channel_places": placed.and_then(|loss| loss.channel_places),
        "free_places": placed.map(|loss| loss.free_places),
        "closing_cost_sat": itemised.and_then(|loss| loss.closing_cost_sat),
        "capped_orders_sat": itemised.map(|loss| loss.capped_orders_sat),
        "worst_day_sat": status.loss.map(|loss| loss.worst_day_sat),
        "on_top_of_that": status.on_top_of_worst_day(),
        "limits": limits,
    });
    Ok(Output::ok(json, limits_text::of(&status)))
}

/// Exits with 69 if a signer does not answer or is not ready.
fn status(signers: &[(String, Result<GetStatusResponse, Error>)]) -> Output {
    let known = signers.iter().find_map(|(_, answer)| answer.as_ref().ok());
    let node = json!({
        "node_id": known.map(|status| hex::encode(&status.node_id)),
        "paused_by": known.map(|status| &status.paused_by).filter(|by| !by.is_empty()),
        "revoked": known.map(|status| &status.revoked),
        "chain_height": known.map(|status| status.chain_height).filter(|height| *height > 0),
        "daily_allowance_sat": known.map(|status| status.daily_allowance_sat),
        "spent_today_sat": known.map(|status| status.spent_today_sat),
    });
    let signers: Vec<Value> = signers.iter().map(|(endpoint, answer)| signer(endpoint, answer)).collect();
    let columns = ["endpoint", "state", "problem", "newest_term", "channels", "signatures", "custody", "version"];
    let of_node = ["node_id", "paused_by", "revoked", "chain_height", "daily_allowance_sat", "spent_today_sat"];
    let text = format!("{}\n{}", fields(&node, &of_node), table(&signers, &columns, ""));
    let all_ready = signers.iter().all(|signer| signer["state"] == "ready");
    let mut json = node;
    json["signers"] = signers.into();
    Output { json, text, exit: if all_ready { Exit::Ok } else { Exit::Unavailable } }
}

fn signer(endpoint: &str, answer: &Result<GetStatusResponse, Error>) -> Value {
    match answer {
        Ok(status) => json!({
            "endpoint": endpoint,
            "state": if status.ready { "ready" } else { "not-ready" },
            "problem": Some(&status.not_ready_reason).filter(|why| !why.is_empty()),
            "newest_term": status.newest_term,
            "channels": status.channels,
            "signatures": status.signatures,
            "refusals": status.refusals,
            "custody": status.custody,
            "version": status.version,
        }),
        Err(error) => json!({ "endpoint": endpoint, "state": "unreachable", "problem": error.to_string() }),
    }
}

pub fn failure(error: Error) -> Failure {
    match error {
        Error::Misuse { field, why, .. } => Failure::new(Exit::Data, format!("{field}: {why}")),
        Error::Refused { rule, why } => Failure::refused(rule, &why),
        Error::Unavailable { what, .. } => Failure::new(Exit::Unavailable, what)
            .hint("a signer must be reachable from this machine: see its `listen` in machines.toml (or in a handwritten signer.toml)"),
        error => Failure::new(Exit::Software, error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    };

    use clap::Parser;
    use holdfast_proto::{
        for_each_signer_call,
        identity::Role,
        node::v1::GetInfoResponse,
        pki,
        signer::v1::{
            self,
            signer_server::{Signer, SignerServer},
        },
        tls::{self, Credentials},
    };
    use tonic::{Request, Response, Status};

    use super::*;
    use crate::testing::{Fake, Trust, address, listen};

    /// Knows three calls.
    #[derive(Clone, Default)]
    struct FakeSigner {
        paused: Arc<AtomicBool>,
        daily_allowance_sat: Arc<AtomicU64>,
        loss: Option<v1::Loss>,
    }

    macro_rules! answer {
        ($self:ident, get_status, $request:ident) => {{
            let _ = $request;
            let paused_by = if $self.paused.load(Ordering::SeqCst) { "alice" } else { "" }.to_owned();
            let status = GetStatusResponse {
                ready: true,
                channels: 7,
                loss: $self.loss,
                paused_by,
                daily_allowance_sat: $self.daily_allowance_sat.load(Ordering::SeqCst),
                ..Default::default()
            };
            Ok(Response::new(status))
        }};
        ($self:ident, set_pause, $request:ident) => {{
            $self.paused.store($request.into_inner().paused, Ordering::SeqCst);
            Ok(Response::new(v1::SetPauseResponse {}))
        }};
        ($self:ident, set_limits, $request:ident) => {{
            let sat = $request.into_inner().daily_allowance_sat.unwrap_or(100_000);
            $self.daily_allowance_sat.store(sat, Ordering::SeqCst);
            Ok(Response::new(v1::SetLimitsResponse {}))
        }};
        ($self:ident, $call:ident, $request:ident) => {{
            let _ = $request;
            Err(Status::unimplemented(stringify!($call)))
        }};
    }

    macro_rules! signer {
        ($($call:ident($request:ident) -> $response:ident;)*) => {
            #[tonic::async_trait]
            impl Signer for FakeSigner {
                $(async fn $call(&self, request: Request<v1::$request>) -> Result<Response<v1::$response>, Status> {
                    answer!(self, $call, request)
                })*
            }
        };
    }

    for_each_signer_call!(signer);

    async fn start(trust: &Trust, signer: FakeSigner) -> String {
        let issued = pki::issue(trust.path(), Role::Signer, "s", trust.path(), pki::LEAF_LIFETIME);
        // The second signer uses the same certificate.
        drop(issued);
        let file = |name: &str| trust.path().join(name);
        let credentials = Credentials::load(&file("signer-s.pem"), &file("signer-s.key"), &file("ca.pem")).unwrap();
        let listener = listen().await;
        let endpoint = address(&listener);
        let incoming = tls::incoming(listener, credentials);
        tokio::spawn(tls::server().add_service(SignerServer::new(signer)).serve_with_incoming(incoming));
        endpoint
    }

    async fn holdfast(trust: &Trust, endpoints: &[&str], line: &str) -> Result<Output, Failure> {
        let config = trust.settings(endpoints);
        let line = format!("holdfast --config {config} --timeout 1s {line}");
        crate::run(crate::args::Args::try_parse_from(line.split(' ')).unwrap()).await
    }

    #[tokio::test]
    async fn the_replicas_say_where_the_signers_are_unless_the_user_does() {
        let (trust, signer) = (Trust::new(), FakeSigner::default());
        let endpoint = start(&trust, signer.clone()).await;
        let info = GetInfoResponse { signers: vec!["127.0.0.1:1".into(), endpoint.clone()], ..Default::default() };
        let (replica, _stop) = trust.start(Fake::leading().answers("get_info", &info)).await;

        // The first signer is unavailable, and the second one is enough.
        holdfast(&trust, &[&replica], "signer pause").await.unwrap();
        assert!(signer.paused.load(Ordering::SeqCst));
        let shown = holdfast(&trust, &[&replica], "signer status").await.unwrap();
        assert_eq!((shown.exit, &shown.json["paused_by"]), (Exit::Unavailable, &json!("alice")));
        assert_eq!(
            (&shown.json["signers"][0]["state"], &shown.json["signers"][1]["channels"]),
            (&json!("unreachable"), &json!(7))
        );

        // Needs no replica.
        let line = format!("signer resume --signer {endpoint}");
        holdfast(&trust, &[], &line).await.unwrap();
        assert!(!signer.paused.load(Ordering::SeqCst));
        let ready = holdfast(&trust, &[], &format!("signer --signer {endpoint} status")).await.unwrap();
        assert_eq!(ready.exit, Exit::Ok);
        let away = holdfast(&trust, &[], "signer pause --signer 127.0.0.1:1").await.unwrap_err();
        assert!(away.exit == Exit::Unavailable && away.message.contains("127.0.0.1:1"), "{away}");
    }

    #[tokio::test]
    async fn the_daily_allowance_is_set_for_all_signers() {
        let trust = Trust::new();
        let endpoint = start(&trust, FakeSigner::default()).await;
        for (allowance, sat) in [("5000sat", 5_000), ("default", 100_000)] {
            let line = format!("signer --signer {endpoint} limits set --daily-allowance {allowance}");
            assert_eq!(holdfast(&trust, &[], &line).await.unwrap().json["daily_allowance_sat"], json!(sat));
        }
        let shown = holdfast(&trust, &[], &format!("signer --signer {endpoint} limits show")).await.unwrap();
        assert!(shown.text.contains("100000sat"), "{}", shown.text);
    }

    #[tokio::test]
    async fn the_limits_show_the_parts_of_the_worst_day() {
        let trust = Trust::new();
        let loss = v1::Loss {
            bound_sat: Some(11),
            closing_cost_sat: Some(22),
            capped_orders_sat: 33,
            worst_day_sat: 66,
            ..Default::default()
        };
        let endpoint = start(&trust, FakeSigner { loss: Some(loss), ..Default::default() }).await;
        let shown = holdfast(&trust, &[], &format!("signer --signer {endpoint} limits show")).await.unwrap();
        let words = Vec::from_iter(shown.text.split_whitespace()).join(" ");
        assert!(words.contains("closing cost 22sat daily order limits 33sat worst day 66sat"), "{}", shown.text);
    }

    #[tokio::test]
    async fn the_limits_show_the_bound_and_its_use() {
        let trust = Trust::new();
        let keys = [
            "loss_bound_sat",
            "lost_today_sat",
            "at_risk_sat",
            "in_use_sat",
            "defended_fee_rate_sat_per_vb",
            "worst_day_sat",
        ];
        let unbounded = v1::Loss {
            lost_today_sat: 22,
            at_risk_sat: 33,
            defended_fee_rate_sat_per_vb: 44,
            worst_day_sat: 66,
            ..Default::default()
        };
        for (loss, values) in [
            (Some(v1::Loss { bound_sat: Some(11), ..unbounded }), [11_u64, 22, 33, 55, 44, 66].map(Some)),
            // A signer of version 0.8 may have no bound.
            (Some(unbounded), [None, None, None, None, None, Some(66)]),
        ] {
            let endpoint = start(&trust, FakeSigner { loss, ..Default::default() }).await;
            let shown = holdfast(&trust, &[], &format!("signer --signer {endpoint} limits show")).await.unwrap();
            for (key, value) in keys.into_iter().zip(values) {
                assert_eq!(shown.json.get(key), Some(&json!(value)), "{key}");
                assert!(value.is_none_or(|value| shown.text.contains(&value.to_string())), "{}", shown.text);
            }
        }
    }
}

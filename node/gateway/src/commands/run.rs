//! `holdfast-gateway run`: one gateway from its start to its last answer.

use std::{net::SocketAddr, pin::pin, sync::Arc, time::Duration};

use futures::future::{OptionFuture, join_all};
use holdfast_client::{Pins, v1};
use holdfast_input::config::Config;
use holdfast_net::{HeldPort, Instance};
use holdfast_ops::{
    exit::Exit,
    service::{self, Signals},
    telemetry::{self, LogFormat, TelemetryConfig},
};
use holdfast_proto::tls::TlsError;
use tokio::{net::TcpListener, time::sleep};

use super::{ConfigFile, Failure, block_on, replicas_or_exit, wrong_config};
use crate::{
    config::GatewayConfig,
    confirmed::{collect_receipts, demand_receipts},
    fingerprints,
    gateway::Gateway,
    health::serve_health,
    native::resolve,
    receiving::{Receiving, deposits::fetch_headers},
    serve::{certificate::Certificate, serve},
    tickets::Spending,
    token::{TokenKey, revoked},
    webhook::Webhook,
};

#[derive(clap::Args)]
pub struct Run {
    #[command(flatten)]
    file: ConfigFile,
    /// How to write log lines to stderr: text or json. RUST_LOG filters them
    #[arg(long, value_name = "FORMAT", default_value = "text")]
    log_format: LogFormat,
}

impl Run {
    pub fn run(self) -> Result<(), Failure> {
        let mut config = self.file.load().map_err(|(exit, why)| (exit.unless_awaiting(&self.file.config), why))?;
        let if_unusable = config.paths_mut().into_iter().fold(Exit::Config, |exit, file| exit.unless_awaiting(file));
        self.serve(config).map_err(|(exit, why)| (if exit == Exit::Config { if_unusable } else { exit }, why))
    }

    fn serve(self, config: GatewayConfig) -> Result<(), Failure> {
        service::harden().map_err(|error| (Exit::Software, format!("cannot harden the process: {error}")))?;
        service::allow_many_connections();
        let replicas = replicas_or_exit(&config, TlsError::service_exit)?;
        let patience = Duration::from_secs(config.replicas.patience_s.get().into());
        let name = replicas.credentials.identity().name.clone();
        let _telemetry = telemetry::start(self.log_format, &TelemetryConfig::default(), "holdfast-gateway", &name)
            .map_err(|error| (Exit::Software, error.to_string()))?;
        let key = TokenKey::load(&config.api.token_key).map_err(wrong_config)?;
        let certificate = Arc::new(Certificate::load(&config.api)?);
        let webhooks = config.webhooks.iter().map(|(name, webhook)| Webhook::new(name, webhook));
        let webhooks: Vec<_> = webhooks.collect::<Result<_, _>>().map_err(wrong_config)?;
        let settings = fingerprints::at_start(&config, &key, &webhooks);
        // It only helps you to find the machine, so an unusual name is no reason to stop.
        let host = Instance::try_from("%H".to_owned()).map_or("unnamed".to_owned(), |host| host.as_str().to_owned());
        let pins = config.pins.as_deref().map(Pins::load).transpose().map_err(wrong_config)?;
        let receiving = pins.map(|pins| Receiving::new(pins, config.receipts, config.deposit_confirmations, &key));
        let lookups = resolve::lookups(config.lookup);
        let gateway = Arc::new(Gateway::new(replicas, patience, key, config.limits, receiving, lookups));
        block_on(async {
            let revocations = revoked::folder(&config.api.token_key);
            gateway.access.revoke(revoked::load(&revocations).map_err(wrong_config)?);
            let mut signals = Signals::new().map_err(|error| (Exit::Software, format!("signals: {error}")))?;
            let listener = listen("api", config.api.listen)?;
            let health = config.health.map(|health| listen("health", health.listen)).transpose()?;
            let health = health.map(|listener| serve_health(listener, gateway.clone(), certificate.clone()));
            let mut health = pin!(OptionFuture::from(health));
            tokio::spawn(demand_receipts(gateway.clone()));
            tokio::spawn(collect_receipts(gateway.clone()));
            tokio::spawn(fetch_headers(gateway.clone()));
            for spending in [Spending::Payment, Spending::Withdrawal] {
                tokio::spawn(gateway.clone().answer_roll_calls(spending));
            }
            let following = gateway.clone();
            let reported = certificate.clone();
            tokio::spawn(async move {
                let report = || v1::ListRevokedTokensRequest {
                    certificate_expire_time: Some(reported.first_expiry(&following.node.replicas().credentials).into()),
                    setting_hashes: fingerprints::current(&settings, &reported).0.into_iter().collect(),
                    host: host.clone(),
                    expiring_tokens: following.access.expiring(),
                };
                tokio::join!(
                    following.feed.follow(&following.node),
                    following.access.follow_local_revocations(&revocations),
                    following.access.keep_listed(&following.node),
                    following.access.follow_revocations(&following.node, &following.clock, report)
                )
            });
            let most = config.limits.connections.get() as usize;
            let mut tasks = vec![tokio::spawn(serve(gateway.clone(), listener, certificate, most))];
            tasks.extend(webhooks.into_iter().map(|webhook| tokio::spawn(webhook.run(gateway.clone()))));
            tracing::info!(api = %config.api.listen, "serving");
            service::start_watchdog(|_| ()).map_err(|e| (Exit::Software, format!("cannot start the watchdog: {e}")))?;
            service::report_ready();
            let drain = Duration::from_secs(60 * u64::from(config.api.drain_minutes));
            let stopped = async {
                let signal = signals.next().await;
                tracing::info!(signal, "answering the calls in flight");
                service::report_stopping();
                gateway.stopping.cancel();
                tokio::select! {
                    _ = join_all(tasks) => tracing::info!("stopped"),
                    () = sleep(drain) => tracing::warn!("stopped with calls in flight"),
                    signal = signals.next() => tracing::warn!(signal, "exiting at once"),
                }
            };
            tokio::select! {
                () = stopped => Ok(()),
                Some(Err(error)) = &mut health => Err((Exit::Software, format!("health: {error}"))),
            }
        })
    }
}

fn listen(table: &str, address: SocketAddr) -> Result<TcpListener, Failure> {
    HeldPort::bind(address).and_then(HeldPort::listen).map_err(|error| {
        (Exit::Unavailable, format!("cannot listen on {address}: {error}: free this port, or change {table}.listen"))
    })
}

//! `holdfast-signer run`: starts the signer, and shuts it down gracefully.

use std::{path::Path, sync::Arc, time::Duration};

use bitcoin::secp256k1::PublicKey;
use holdfast_input::config::sources;
use holdfast_ops::{
    login::Login,
    service::{report_ready, report_stopping, start_watchdog},
    telemetry::{self, LogFormat},
    token_files::SIGNER_TOKEN,
};
use holdfast_proto::{identity::Role, tls::Credentials};
use holdfast_signer::{
    config::SignerConfig,
    custody::{self, Custody},
    guard::{self, GuardConfig, place},
    harden::{Confined, confine, stop},
    health,
    keys::NodeKeys,
    memory::on_clean_stack,
    rules::channel::Bytes,
    service::{self, SelfRestart, SignerCore, Watch},
};
use tokio::{
    net::TcpListener,
    runtime,
    sync::{mpsc, watch},
    time,
};
use tracing::{info, warn};

use super::{
    failure::{Exit, Failure},
    mark::{self, MarkFile},
    node_id,
};

/// How long calls in progress may take after a termination signal.
const GRACE: Duration = Duration::from_secs(10);

pub fn run(config: &Path, log_format: LogFormat) -> Result<(), Failure> {
    let config = SignerConfig::load(config).map_err(Failure::from).map_err(|failure| {
        let files = sources::<SignerConfig>(config);
        Failure::new(files.iter().fold(failure.exit(), |exit, file| exit.unless_awaiting(file)), failure)
    })?;
    let credentials = Credentials::load(&config.tls.certificate, &config.tls.key, &config.tls.ca)
        .map_err(|error| Failure::new(error.service_exit(), error))?;
    if credentials.identity().role != Role::Signer {
        let why = format!(
            "tls.certificate belongs to {}, but a signer needs a certificate with role signer",
            credentials.identity()
        );
        return Err(Failure::new(Exit::Config, why));
    }
    let restart = SelfRestart::new(&config);
    // Confine the process before it starts a thread, loads a foreign library, or reads any secret but the certificate's
    // key.
    let confined = confine(config.allowed_to_run()?)?;
    let name = &credentials.identity().name;
    let _telemetry = telemetry::start(log_format, &config.telemetry, "holdfast-signer", name)
        .map_err(|e| Failure::new(Exit::Software, e))?;
    let node_id = node_id::read(&config.data_dir)?;
    let custody = on_clean_stack(|| custody::open(&config.custody, config.network, &config.data_dir, &node_id))?;
    let core =
        on_clean_stack(|| open_with(&config, &node_id, Arc::clone(&custody)))?.with_credentials(credentials.clone());
    let core = core.with_watchtower(config.bitcoind.is_some()).with_setup(&config, &confined)?;
    core.listen_first(holdfast_proto::absence::LONGEST_WAIT);
    runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(|e| Failure::new(Exit::Software, format!("no runtime: {e}")))?
        .block_on(serve(&config, Arc::new(core), restart, credentials, confined))
}

pub(super) fn open(config: &SignerConfig, node_id: &PublicKey) -> Result<SignerCore, Failure> {
    open_with(config, node_id, custody::open(&config.custody, config.network, &config.data_dir, node_id)?)
}

fn open_with(config: &SignerConfig, node_id: &PublicKey, custody: Arc<dyn Custody>) -> Result<SignerCore, Failure> {
    custody.self_test()?;
    let former = place::former(&config.data_dir);
    if former.exists() && matches!(config.guard, GuardConfig::Embedded) {
        let key = NodeKeys::new(custody.unseal()?, config.network)?.guard_records_key();
        guard::upgrade(
            &former,
            &place::embedded(&config.data_dir),
            &key,
            Bytes(node_id.serialize()),
            &config.network.to_string(),
        )?;
    }
    let guard = place::open(&config.guard, &config.data_dir)?;
    let core = SignerCore::new(custody, config.network, guard, config.rules.clone())?;
    core.show_mark(&mark::read(&config.data_dir)?)?;
    if let Some(sealed) = &config.sealed {
        core.begin_with(&sealed.policy())?;
    }
    let core = core.with_operators(config.operators.clone()).with_approvers(config.approvers.clone());
    Ok(core.with_daily_orders(config.daily_orders_sat.clone()))
}

async fn serve(
    config: &SignerConfig,
    core: Arc<SignerCore>,
    restart: SelfRestart,
    credentials: Credentials,
    confined: Confined,
) -> Result<(), Failure> {
    let mut signals = stop::requests().map_err(|e| Failure::new(Exit::Software, format!("signals: {e}")))?;
    let (stop, stopped) = watch::channel(());
    let until_stopped = || {
        let mut stopped = stopped.clone();
        // A dropped sender means shutdown as well.
        async move { drop(stopped.changed().await) }
    };
    // Whoever finds the signer ready must be able to connect.
    let listener = bind(config.listen).await?;
    if let Some(address) = config.health_listen {
        let (listener, names) = (bind(address).await?, config.health_names.clone());
        let login = Login::load(address, &config.tls.key, SIGNER_TOKEN);
        tokio::spawn(health::serve(core.clone(), credentials.clone(), listener, names, login, until_stopped()));
    }
    confined.seal()?;
    let status = core.status();
    let node_id = hex::encode(&status.node_id);
    info!(node_id, network = %config.network, custody = status.custody, listen = %config.listen, "signer is up");
    start_watchdog(|_| ()).map_err(|e| Failure::new(Exit::Software, format!("cannot start the watchdog: {e}")))?;
    report_ready();

    let marks = MarkFile::keep(&config.data_dir, &core);
    tokio::spawn(service::keep_archiving(Arc::clone(&core)));
    tokio::spawn(service::follow_precautions(Arc::clone(&core)));
    let watch = config.bitcoind.as_ref().map(|bitcoind| Watch::start(&core, bitcoind)).transpose()?;
    let mut serving = std::pin::pin!(service::serve(Arc::clone(&core), listener, credentials, until_stopped()));
    let outcome = tokio::select! {
        served = &mut serving => return ended(served),
        signal = until_told_to_stop(&mut signals) => {
            info!(signal, "shutting down: finishing the calls in progress");
            Ok(())
        }
        fault = restart.until_due(Arc::clone(&core)) => {
            Err(Failure::new(Exit::Unavailable, format!("{fault}: start the signer again")))
        }
    };
    report_stopping();
    // Fails if both servers have ended already.
    let _ = stop.send(());
    let served = time::timeout(GRACE, serving).await;
    drop(watch);
    if let Err(error) = marks.write(&core) {
        warn!(%error, "cannot write the guard's mark");
    }
    outcome?;
    match served {
        Ok(served) => ended(served),
        Err(_) => {
            warn!("calls were still in progress after {} s; replicas will repeat them", GRACE.as_secs());
            Ok(())
        }
    }
}

/// Ignores SIGHUP, like the other services. A hook for logs must not end a signer that could not start again.
async fn until_told_to_stop(signals: &mut mpsc::UnboundedReceiver<&'static str>) -> Option<&'static str> {
    loop {
        match signals.recv().await {
            Some("SIGHUP") => {}
            signal => return signal,
        }
    }
}

fn ended(served: Result<(), impl std::fmt::Display>) -> Result<(), Failure> {
    served.map_err(|e| Failure::new(Exit::Software, format!("serving: {e}")))
}

async fn bind(address: std::net::SocketAddr) -> Result<TcpListener, Failure> {
    TcpListener::bind(address)
        .await
        .map_err(|e| Failure::new(Exit::Unavailable, format!("listening on {address}: {e}")))
}

//! Health checks, metrics and a status page over plain HTTP, for load balancers, monitoring and people.

use std::{future::Future, io, sync::Arc};

use axum::{
    Router,
    extract::{Request, State},
    http::{HeaderMap, HeaderValue, StatusCode, Uri, header},
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::get,
};
use holdfast_ops::{health, host, login::Login};
use holdfast_proto::node::v1::FindingSeverity;
use tokio::net::TcpListener;

use crate::{Backend, Metrics, snapshot::Observer, status_page};

/// Serves until `shutdown` completes.
///
/// - `/livez`: 200 unless work hangs in this process.
/// - `/readyz`: 200 if this replica leads or could take over; else 503, and one line for each part that is unavailable.
///   With 200, it lists the doctor's outages. `/readyz?strict` answers 503 for those too.
/// - `/leader`: 200 only on the leader; else 503.
/// - `/metrics`: the [`Metrics`], for Prometheus.
/// - `/`: the status page. It has no controls.
///
/// None of them shows secrets. `/metrics` and `/` answer 421 if the `Host` is not an IP address, `localhost` or one of
/// `names`. Without a `login`, `/` is refused, and `/metrics` has no amounts.
pub async fn serve_health(
    backend: Arc<dyn Backend>,
    metrics: Arc<Metrics>,
    listener: TcpListener,
    names: Vec<String>,
    login: Login,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    let observer = Arc::new(Observer::new(backend.clone()));
    let router = Router::new()
        .route("/", get(page))
        .route("/metrics", get(render))
        .route_layer(middleware::from_fn_with_state(Arc::from(names), by_our_name))
        .route("/status.css", get(async || status_page::stylesheet()))
        .route("/livez", get(health::livez))
        .route("/readyz", get(readyz))
        .route("/leader", get(leader))
        .with_state((backend, metrics, Arc::new(login), observer));
    health::serve(listener, router, shutdown).await
}

type Shared = State<(Arc<dyn Backend>, Arc<Metrics>, Arc<Login>, Arc<Observer>)>;

/// Prevents DNS rebinding: a web page under somebody else's name must not read our balances.
async fn by_our_name(State(names): State<Arc<[String]>>, request: Request, next: Next) -> Response {
    match host::is_ours(request.headers().get(header::HOST).map(HeaderValue::as_bytes), &names) {
        true => next.run(request).await,
        false => (StatusCode::MISDIRECTED_REQUEST, "unknown host name: add it to names in [health]\n").into_response(),
    }
}

/// An outage elsewhere must not take this replica out of a load balancer: fronts could then never reach it again, and it
/// can still send withdrawals. Anybody may ask, so the answer has none of a finding's details.
async fn readyz(State((backend, ..)): Shared, uri: Uri) -> Response {
    if let Err(away) = backend.readiness() {
        return (StatusCode::SERVICE_UNAVAILABLE, away.join("\n") + "\n").into_response();
    }
    let findings = backend.watched().findings.unwrap_or_default();
    let outages = findings.iter().filter(|found| found.severity() == FindingSeverity::Outage);
    let lines: String = outages.map(|found| format!("outage [{}]: {}\n", found.check, found.risk)).collect();
    match uri.query() {
        _ if lines.is_empty() => "ok\n".into_response(),
        Some("strict") => (StatusCode::SERVICE_UNAVAILABLE, lines).into_response(),
        _ => format!("ok, but the doctor finds:\n{lines}").into_response(),
    }
}

async fn leader(State((backend, ..)): Shared) -> Response {
    match backend.leading() {
        Some(_) => (StatusCode::OK, "leading\n").into_response(),
        None => (StatusCode::SERVICE_UNAVAILABLE, "standing by\n").into_response(),
    }
}

async fn page(State((.., login, observer)): Shared, headers: HeaderMap) -> Response {
    if !login.admits(&headers) {
        return login.refusal();
    }
    status_page::answer(&*observer.look().await)
}

async fn render(State((_, metrics, login, observer)): Shared, headers: HeaderMap) -> Response {
    metrics.show(observer.look().await);
    match metrics.render() {
        Ok(text) => {
            let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
            ([(header::CONTENT_TYPE, kind)], login.visible_metrics(&headers, text)).into_response()
        }
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpStream,
        sync::oneshot,
    };

    use super::{super::testing::Fake, *};

    struct Server {
        address: std::net::SocketAddr,
        _stop: oneshot::Sender<()>,
    }

    impl Server {
        async fn start(backend: Fake) -> Self {
            Self::with_login(backend, Login::NotNeeded).await
        }

        async fn with_login(backend: Fake, login: Login) -> Self {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let (stop, stopped) = oneshot::channel::<()>();
            let metrics = Arc::new(Metrics::new());
            let names = vec!["ours.example".into()];
            tokio::spawn(serve_health(Arc::new(backend), metrics, listener, names, login, async {
                drop(stopped.await)
            }));
            Self { address, _stop: stop }
        }

        async fn get(&self, path: &str) -> (u16, String) {
            self.get_by("127.0.0.1", path).await
        }

        async fn get_by(&self, host: &str, path: &str) -> (u16, String) {
            self.get_with(&format!("host: {host}"), path).await
        }

        async fn get_with(&self, headers: &str, path: &str) -> (u16, String) {
            let mut stream = TcpStream::connect(self.address).await.unwrap();
            let request = format!("GET {path} HTTP/1.1\r\n{headers}\r\nconnection: close\r\n\r\n");
            stream.write_all(request.as_bytes()).await.unwrap();
            let mut answer = String::new();
            stream.read_to_string(&mut answer).await.unwrap();
            let (head, body) = answer.split_once("\r\n\r\n").unwrap();
            (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
        }
    }

    #[tokio::test]
    async fn only_the_leader_passes_the_leader_check_and_both_are_ready() {
        let leader = Server::start(Fake::leading()).await;
        let standby = Server::start(Fake::standing_by("b", "10.0.0.2:9736")).await;
        assert_eq!(leader.get("/leader").await.0, 200);
        assert_eq!(standby.get("/leader").await.0, 503);
        for server in [&leader, &standby] {
            assert_eq!(server.get("/livez").await.0, 200);
            assert_eq!(server.get("/readyz").await.0, 200);
        }
        assert!(leader.get("/metrics").await.1.contains("\nholdfast_leading 1\n"));
        let (code, text) = standby.get("/metrics").await;
        assert_eq!(code, 200);
        for line in ["holdfast_leading 0", "holdfast_ready 1", "holdfast_term 7"] {
            assert!(text.contains(&format!("\n{line}\n")), "{text}");
        }
        assert_eq!(standby.get("/nothing").await.0, 404);
    }

    /// All threads of the node's runtime may be waiting for LDK's locks.
    #[tokio::test]
    async fn health_checks_answer_while_the_nodes_runtime_is_blocked() {
        use std::{
            io::{Read, Write},
            net::TcpStream,
            time::Duration,
        };

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let metrics = Arc::new(Metrics::new());
        let aside = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let serving = serve_health(
            Arc::new(Fake::leading()),
            metrics,
            listener,
            Vec::new(),
            Login::NotNeeded,
            std::future::pending(),
        );
        let _serving = aside.spawn(serving);
        // This test's own runtime has a single thread, and the blocking calls below keep it busy.
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        stream.write_all(b"GET /readyz HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n").unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        aside.shutdown_background();
        assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
    }

    #[tokio::test]
    async fn a_replica_that_is_not_ready_says_what_is_away() {
        let server = Server::start(Fake { away: vec!["signer: no answer".into()], ..Fake::leading() }).await;
        assert_eq!(server.get("/readyz").await, (503, "signer: no answer\n".into()));
        assert_eq!(server.get("/livez").await.0, 200);
    }

    #[tokio::test]
    async fn without_the_token_the_probes_answer_and_no_amount_is_shown() {
        let server = Server::with_login(Fake::leading(), Login::Token("secret".to_owned().into())).await;
        for path in ["/livez", "/readyz", "/leader"] {
            assert_eq!(server.get(path).await.0, 200, "{path}");
        }
        assert_eq!(server.get("/").await.0, 401);
        let open = server.get("/metrics").await.1;
        assert!(open.contains("\nholdfast_leading 1\n") && open.contains("\nholdfast_reserve_low "), "{open}");
        for amount in ["balance_sat", "liquidity_msat", "reserve_sat", "reserve_covers", "htlcs"] {
            assert!(!open.contains(&format!("holdfast_{amount}")), "{open}");
        }

        let logged_in = "host: localhost\r\nauthorization: Bearer secret";
        assert_eq!(server.get_with(logged_in, "/").await.0, 200);
        assert!(server.get_with(logged_in, "/metrics").await.1.contains("\nholdfast_balance_sat{"));
    }

    #[test]
    fn every_alert_can_fire_without_a_login() {
        let alerts = include_str!("../../../deploy/monitoring/alerts.yml");
        for alert in alerts.split("- alert: ").skip(1) {
            let (name, rest) = alert.split_once('\n').unwrap();
            let (_, rest) = rest.split_once("expr:").unwrap();
            let expression = rest.split("labels:").next().unwrap();
            let mut words = expression.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
            assert!(!words.any(holdfast_ops::login::needs_login), "{name} needs a ratio or a flag");
        }
    }

    /// Anyone can point a name of theirs at our address.
    #[tokio::test]
    async fn balances_are_shown_only_under_our_own_names() {
        let server = Server::start(Fake::leading()).await;
        for path in ["/", "/metrics"] {
            assert_eq!(server.get_by("evil.example", path).await.0, 421, "{path}");
            for ours in ["ours.example:9737", "localhost", "[::1]:9737"] {
                assert_eq!(server.get_by(ours, path).await.0, 200, "{path} {ours}");
            }
        }
        for path in ["/livez", "/readyz", "/leader"] {
            assert_eq!(server.get_by("evil.example", path).await.0, 200, "{path}");
        }
    }
}

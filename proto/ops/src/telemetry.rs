//! Log lines on stderr, and traces sent to a collector if one is configured.
//!
//! A trace follows one operator's call through the node's commits and the signer's calls. Its spans have the target
//! [`TARGET`], which log lines leave out. The W3C header `traceparent` carries it from process to process. No span
//! contains an amount, a hash, an invoice or a key.

use std::{collections::HashMap, fmt, io::IsTerminal, str::FromStr, time::Duration};

use opentelemetry::{KeyValue, propagation::TextMapPropagator, trace::TracerProvider};
use opentelemetry_otlp::{SpanExporter, WithTonicConfig};
use opentelemetry_sdk::{
    Resource,
    propagation::TraceContextPropagator,
    trace::{Sampler, SdkTracerProvider},
};
use serde::{Deserialize, Deserializer, de::Error as _};
use tokio::runtime::{Builder, Runtime};
use tonic::transport::{Endpoint, Uri};
use tracing::{Metadata, Span, Subscriber};
use tracing_opentelemetry::OpenTelemetrySpanExt;
use tracing_subscriber::{
    EnvFilter, Layer,
    filter::{FilterExt, filter_fn},
    fmt as lines,
    layer::SubscriberExt,
    registry::LookupSpan,
    util::SubscriberInitExt,
};

use crate::trace::{TARGET, TRACEPARENT};

/// The default of `RUST_LOG`. It silences the PKCS#11 wrapper, which logs an error at every start if the module lacks
/// functions of newer versions of the standard; we log failures ourselves.
const DEFAULT_LINES: &str = "info,cryptoki=off";

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    Text,
    /// One JSON object per line: timestamp, level, target, message and fields.
    Json,
}

impl FromStr for LogFormat {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        match name {
            "text" => Ok(Self::Text),
            "json" => Ok(Self::Json),
            _ => Err("not one of text, json"),
        }
    }
}

/// The section `[telemetry]` of a program's configuration.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TelemetryConfig {
    /// The collector, which speaks OTLP over gRPC. Without one there are no traces, and they cost nothing.
    pub otlp_endpoint: Option<OtlpEndpoint>,
    /// The share of traces to send, from 0 to 1. It applies to traces that start here; for others the caller decides.
    #[serde(deserialize_with = "share")]
    pub sample_ratio: f64,
}

impl Default for TelemetryConfig {
    fn default() -> Self {
        Self { otlp_endpoint: None, sample_ratio: 1.0 }
    }
}

/// The collector's address, as `http://host:port`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct OtlpEndpoint(Uri);

impl OtlpEndpoint {
    /// For a process that confines itself to the ports it needs.
    pub fn port(&self) -> u16 {
        // Parsing made sure that there is one.
        self.0.port_u16().unwrap_or_default()
    }
}

impl fmt::Display for OtlpEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for OtlpEndpoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let bad = || {
            format!(
                "`{text}` is not http://host:port: run a collector on this machine or in your own network, and let it \
                 forward the traces"
            )
        };
        let uri: Uri = text.parse().map_err(|_| bad())?;
        let bare = matches!(uri.path(), "" | "/") && uri.query().is_none();
        let whole = uri.scheme_str() == Some("http") && uri.port_u16().is_some_and(|port| port != 0);
        if whole && bare { Ok(Self(uri)) } else { Err(bad()) }
    }
}

impl TryFrom<String> for OtlpEndpoint {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

/// Why telemetry cannot start.
#[derive(Debug, thiserror::Error)]
#[error("telemetry: {0}")]
pub struct TelemetryError(String);

/// Stops tracing when dropped, after spending at most two seconds on sending the last spans.
pub struct Telemetry(Option<Traces>);

struct Traces {
    provider: SdkTracerProvider,
    /// A runtime of its own, so that a slow collector delays nothing else.
    _runtime: Runtime,
}

/// Starts logging and tracing. A program calls this once. The collector shows `program` and `name`, such as
/// `holdfast-node` and `replica-a`.
pub fn start(
    format: LogFormat,
    config: &TelemetryConfig,
    program: &str,
    name: &str,
) -> Result<Telemetry, TelemetryError> {
    let traces = match &config.otlp_endpoint {
        Some(endpoint) => Some(Traces::start(endpoint, config.sample_ratio, program, name)?),
        None => None,
    };
    subscriber(format, traces.as_ref()).try_init().map_err(|error| TelemetryError(error.to_string()))?;
    Ok(Telemetry(traces))
}

fn subscriber(format: LogFormat, traces: Option<&Traces>) -> impl Subscriber + Send + Sync + use<> {
    let layer = traces.map(|traces| {
        tracing_opentelemetry::layer()
            .with_tracer(traces.provider.tracer("holdfast"))
            .with_location(false)
            .with_threads(false)
            .with_target(false)
            .with_tracked_inactivity(false)
            .with_filter(filter_fn(of_traces))
    });
    // A layer that is `None` has no filter, and so would have every span of every library recorded.
    let layers: Vec<_> = [log_lines(format)].into_iter().chain(layer.map(Layer::boxed)).collect();
    tracing_subscriber::registry().with(layers)
}

/// Returns the current thread's trace, to send along with a call to another process.
pub fn traceparent() -> Option<String> {
    let span = Span::current();
    if span.is_none() {
        return None;
    }
    let mut headers = HashMap::new();
    TraceContextPropagator::new().inject_context(&span.context(), &mut headers);
    headers.remove(TRACEPARENT)
}

/// Adds a new span to its caller's trace. If the header is malformed, the span starts a new trace.
pub fn continue_trace(span: &Span, traceparent: &str) {
    let headers = HashMap::from([(TRACEPARENT.to_owned(), traceparent.to_owned())]);
    // This fails only if tracing is off.
    let _ = span.set_parent(TraceContextPropagator::new().extract(&headers));
}

impl Traces {
    fn start(endpoint: &OtlpEndpoint, ratio: f64, program: &str, name: &str) -> Result<Self, TelemetryError> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("traces")
            .enable_all()
            .build()
            .map_err(|error| TelemetryError(error.to_string()))?;
        let channel = {
            let _inside = runtime.enter();
            Endpoint::from(endpoint.0.clone()).connect_timeout(PATIENCE).timeout(PATIENCE).connect_lazy()
        };
        let exporter = SpanExporter::builder()
            .with_tonic()
            .with_channel(channel)
            .build()
            .map_err(|error| TelemetryError(error.to_string()))?;
        let about = [KeyValue::new("service.instance.id", name.to_owned())];
        let provider = SdkTracerProvider::builder()
            .with_batch_exporter(exporter)
            .with_sampler(Sampler::ParentBased(Box::new(Sampler::TraceIdRatioBased(ratio))))
            .with_resource(Resource::builder().with_service_name(program.to_owned()).with_attributes(about).build())
            .build();
        Ok(Self { provider, _runtime: runtime })
    }
}

impl Drop for Telemetry {
    fn drop(&mut self) {
        if let Some(traces) = &self.0 {
            // If the collector cannot be reached, we lose the last spans and nothing else.
            let _ = traces.provider.shutdown_with_timeout(PATIENCE);
        }
    }
}

impl fmt::Debug for Telemetry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Telemetry").field("traces", &self.0.is_some()).finish()
    }
}

const PATIENCE: Duration = Duration::from_secs(2);

fn log_lines<S>(format: LogFormat) -> Box<dyn Layer<S> + Send + Sync>
where
    S: Subscriber + for<'span> LookupSpan<'span>,
{
    let chosen = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(DEFAULT_LINES));
    let to_stderr = lines::layer().with_writer(std::io::stderr);
    let shown = match format {
        LogFormat::Text => to_stderr.with_ansi(std::io::stderr().is_terminal()).boxed(),
        LogFormat::Json => to_stderr.json().flatten_event(true).with_current_span(false).with_span_list(false).boxed(),
    };
    let others = filter_fn(|metadata| !of_traces(metadata)).with_max_level_hint(tracing::Level::TRACE);
    shown.with_filter(chosen.and(others)).boxed()
}

fn of_traces(metadata: &Metadata<'_>) -> bool {
    metadata.target() == TARGET
}

fn share<'de, D: Deserializer<'de>>(deserializer: D) -> Result<f64, D::Error> {
    match f64::deserialize(deserializer)? {
        ratio if (0.0..=1.0).contains(&ratio) => Ok(ratio),
        other => Err(D::Error::custom(format!("sample_ratio {other} is not from 0 to 1"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_collector_is_a_host_and_a_port_without_tls() {
        for good in ["http://127.0.0.1:4317", "http://collector.example:4317/", "http://[::1]:4317"] {
            good.parse::<OtlpEndpoint>().unwrap();
        }
        for bad in [
            "",
            "127.0.0.1:4317",
            "https://c:4317",
            "http://c",
            "http://c:0",
            "http://c:4317/v1/traces",
            "http://c:1?x",
        ] {
            assert!(bad.parse::<OtlpEndpoint>().is_err(), "{bad}");
        }
    }

    #[test]
    fn spans_that_nobody_reads_are_not_recorded() {
        let finest = subscriber(LogFormat::Text, None).max_level_hint();
        assert!(finest.is_some_and(|level| level < tracing::Level::TRACE), "{finest:?}");
    }

    #[test]
    fn a_trace_is_continued_from_its_header() {
        let provider = SdkTracerProvider::builder().build();
        let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("test"));
        let _default = tracing_subscriber::registry().with(layer).set_default();
        let header = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
        assert_eq!(traceparent(), None);
        let span = tracing::info_span!(target: TARGET, "answer");
        continue_trace(&span, header);
        let inner = span.in_scope(traceparent).unwrap();
        assert_eq!(inner[..36], header[..36], "{inner}");
        assert_ne!(inner[36..52], header[36..52], "a span of its own: {inner}");
        let other = tracing::info_span!(target: TARGET, "answer");
        continue_trace(&other, "nonsense");
        assert_ne!(other.in_scope(traceparent).unwrap()[..36], header[..36]);
    }
}

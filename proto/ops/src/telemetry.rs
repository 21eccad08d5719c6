//! Log lines on stderr, and traces sent to a collector if one is configured.
//!
//! A trace follows one operator's call through the node's commits and the signer's calls. Its spans have the target
//! [`TARGET`], which log lines leave out. The W3C header `traceparent` carries it from process to process. No span
//! contains an amount, a hash, an invoice or a key.

#[cfg(feature = "telemetry")]
mod traces;

use std::{fmt, io::IsTerminal, str::FromStr};

use serde::{Deserialize, Deserializer, de::Error as _};
use tonic::transport::Uri;
use tracing::{Metadata, Subscriber};
use tracing_subscriber::{
    EnvFilter, Layer,
    filter::{FilterExt, filter_fn},
    fmt as lines,
    layer::SubscriberExt,
    registry::LookupSpan,
    util::SubscriberInitExt,
};

#[cfg(feature = "telemetry")]
pub use self::traces::{continue_trace, traceparent};
use crate::{log, trace::TARGET};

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

/// Stops tracing when dropped, after spending at most two seconds on sending the last spans, and flushes the log.
pub struct Telemetry {
    traces: Option<Box<dyn Send + Sync>>,
}

impl Drop for Telemetry {
    fn drop(&mut self) {
        // The exporter may log while it stops.
        self.traces = None;
        log::flush();
    }
}

impl fmt::Debug for Telemetry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Telemetry").field("traces", &self.traces.is_some()).finish()
    }
}

/// Starts logging and tracing. A program calls this once. The collector shows `program` and `name`, such as
/// `holdfast-node` and `replica-a`.
///
/// This starts threads. A program that confines itself must do so first, because Landlock does not bind older threads.
pub fn start(
    format: LogFormat,
    config: &TelemetryConfig,
    program: &str,
    name: &str,
) -> Result<Telemetry, TelemetryError> {
    log::start().map_err(|error| TelemetryError(format!("cannot start the log's thread: {error}")))?;
    let lines = log_lines(format);
    let (layers, telemetry) = match &config.otlp_endpoint {
        None => (vec![lines], Telemetry { traces: None }),
        #[cfg(feature = "telemetry")]
        Some(endpoint) => {
            let traces = traces::Traces::start(endpoint, config.sample_ratio, program, name)?;
            (vec![lines, traces.layer()], Telemetry { traces: Some(Box::new(traces)) })
        }
        #[cfg(not(feature = "telemetry"))]
        Some(_) => {
            return Err(TelemetryError(format!(
                "this build of {program} sends no traces: remove [telemetry] of {name}"
            )));
        }
    };
    tracing_subscriber::registry().with(layers).try_init().map_err(|error| TelemetryError(error.to_string()))?;
    Ok(telemetry)
}

fn log_lines<S>(format: LogFormat) -> Box<dyn Layer<S> + Send + Sync>
where
    S: Subscriber + for<'span> LookupSpan<'span>,
{
    let chosen = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(DEFAULT_LINES));
    let to_stderr = lines::layer().with_writer(|| log::Writer);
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
        let finest = tracing_subscriber::registry().with(vec![log_lines(LogFormat::Text)]).max_level_hint();
        assert!(finest.is_some_and(|level| level < tracing::Level::TRACE), "{finest:?}");
    }
}

//! Sends traces to a collector.

use std::{collections::HashMap, time::Duration};

use opentelemetry::{KeyValue, propagation::TextMapPropagator, trace::TracerProvider};
use opentelemetry_otlp::{SpanExporter, WithTonicConfig};
use opentelemetry_sdk::{
    Resource,
    propagation::TraceContextPropagator,
    trace::{Sampler, SdkTracerProvider},
};
use tokio::runtime::{Builder, Runtime};
use tonic::transport::Endpoint;
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt;
use tracing_subscriber::{Layer, Registry, filter::filter_fn};

use super::{OtlpEndpoint, TelemetryError, of_traces};
use crate::{connect, trace::TRACEPARENT};

const PATIENCE: Duration = Duration::from_secs(2);

pub(super) struct Traces {
    provider: SdkTracerProvider,
    /// A runtime of its own, so that a slow collector delays nothing else.
    _runtime: Runtime,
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
    pub(super) fn start(
        endpoint: &OtlpEndpoint,
        ratio: f64,
        program: &str,
        name: &str,
    ) -> Result<Self, TelemetryError> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("traces")
            .enable_all()
            .build()
            .map_err(|error| TelemetryError(error.to_string()))?;
        let channel = {
            let _inside = runtime.enter();
            let collector = Endpoint::from(endpoint.0.clone()).connect_timeout(PATIENCE).timeout(PATIENCE);
            collector.connect_with_connector_lazy(tower::service_fn(connect::http))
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

    pub(super) fn layer(&self) -> Box<dyn Layer<Registry> + Send + Sync> {
        tracing_opentelemetry::layer()
            .with_tracer(self.provider.tracer("holdfast"))
            .with_location(false)
            .with_threads(false)
            .with_target(false)
            .with_tracked_inactivity(false)
            .with_filter(filter_fn(of_traces))
            .boxed()
    }
}

impl Drop for Traces {
    fn drop(&mut self) {
        // If the collector cannot be reached, we lose the last spans and nothing else.
        let _ = self.provider.shutdown_with_timeout(PATIENCE);
    }
}

#[cfg(test)]
mod tests {
    use std::{net::TcpListener, sync::mpsc, thread};

    use tracing_subscriber::{layer::SubscriberExt, util::SubscriberInitExt};

    use super::*;
    use crate::trace::TARGET;

    #[test]
    fn p10_a_frozen_collector_blocks_no_span_and_no_exit() {
        let collector = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint: OtlpEndpoint = format!("http://{}", collector.local_addr().unwrap()).parse().unwrap();
        let (done, ended) = mpsc::channel();
        thread::spawn(move || {
            let traces = Traces::start(&endpoint, 1.0, "test", "one").unwrap();
            let _default = tracing_subscriber::registry().with(traces.layer()).set_default();
            // These overflow the queue. If each batch waited for its timeout, they would outlast the test's patience.
            for _ in 0..20_000 {
                let _span = tracing::info_span!(target: TARGET, "call").entered();
            }
            let _unread = collector.accept().unwrap();
            drop(traces);
            done.send(()).unwrap();
        });
        ended.recv_timeout(Duration::from_secs(45)).unwrap();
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

//! A session with AWS. The SDK's own chain provides region and credentials, the SDK retries, and one deadline covers
//! everything.
//!
//! Callers may block, with or without a runtime. So the SDK gets its own thread and a small runtime, which end with the
//! session.

use std::{error::Error, panic, sync::Arc, thread, time::Duration};

use aws_config::{
    AppName, BehaviorVersion, Region, SdkConfig, default_provider::region::DefaultRegionChain, retry::RetryConfig,
    timeout::TimeoutConfig,
};
use aws_credential_types::{
    Credentials,
    provider::{ProvideCredentials, error::CredentialsError},
};
use aws_sdk_kms::{
    config::{
        ConfigBag, Intercept, RuntimeComponents, SharedCredentialsProvider,
        interceptors::{BeforeTransmitInterceptorContextRef, FinalizerInterceptorContextRef},
    },
    error::BoxError,
};
use holdfast_custody_config::aws::{AwsAccess, region_of};
use holdfast_signer_keys::error::CustodyError;
use parking_lot::Mutex;
use tokio::{runtime, time};

use super::{
    environment,
    error::{check_endpoint, one_line},
};

/// More attempts than fit into the deadline, so that only the deadline ends the retries.
const MAX_ATTEMPTS: u32 = 1_000;
const FIRST_BACKOFF: Duration = Duration::from_millis(100);
const LONGEST_BACKOFF: Duration = Duration::from_secs(5);
/// A call without an answer is repeated after this time, or after a third of the deadline if that is less.
const LONGEST_ATTEMPT: Duration = Duration::from_secs(10);

pub struct Session {
    config: SdkConfig,
    endpoint: Option<String>,
    last_failure: LastFailure,
}

/// Runs `work` in a session with `service`, for as long as `access` allows. `resource` is the key or secret that it uses.
pub fn run<T: Send>(
    service: &str,
    access: &AwsAccess,
    resource: &str,
    work: impl AsyncFnOnce(&Session) -> Result<T, CustodyError> + Send,
) -> Result<T, CustodyError> {
    let last_failure = LastFailure::default();
    let conversation = || {
        let runtime = runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|e| CustodyError::Unavailable(format!("no runtime for {service}: {e}")))?;
        let done = runtime.block_on(async {
            let conversation = async {
                let session = Session::start(access, resource, last_failure.clone()).await?;
                work(&session).await
            };
            time::timeout(access.timeout, conversation).await
        });
        // A graceful shutdown would wait for a pending name lookup.
        runtime.shutdown_background();
        done.unwrap_or_else(|_| {
            let why = last_failure.get().map_or(String::new(), |why| format!("; the last attempt failed: {why}"));
            let ms = access.timeout.as_millis();
            Err(CustodyError::Unavailable(format!("{service} gave no answer within {ms} ms{why}")))
        })
    };
    thread::scope(|scope| {
        let thread = thread::Builder::new()
            .name("aws".into())
            .spawn_scoped(scope, conversation)
            .map_err(|e| CustodyError::Unavailable(format!("no thread for {service}: {e}")))?;
        thread.join().unwrap_or_else(|panicked| panic::resume_unwind(panicked))
    })
}

impl Session {
    async fn start(access: &AwsAccess, resource: &str, last_failure: LastFailure) -> Result<Self, CustodyError> {
        let profile = access.profile.clone().or_else(environment::profile);
        let region = region(access, resource, profile.as_deref()).await?;
        let attempt = LONGEST_ATTEMPT.min(access.timeout / 3);
        // Pinned, so that an update of the SDK does not change its behaviour.
        #[expect(deprecated, reason = "the newest version retries with expired credentials until our deadline")]
        let mut loader = aws_config::defaults(BehaviorVersion::v2026_01_12())
            .app_name(AppName::new("holdfast-signer").map_err(|e| CustodyError::Wrong(e.to_string()))?)
            // With a wrong clock, the SDK would retry a real denial until our deadline, and hide its cause.
            .disable_clock_skew_correction(true)
            .region(Region::new(region))
            .http_client(environment::http_client()?)
            .retry_config(
                RetryConfig::standard()
                    .with_max_attempts(MAX_ATTEMPTS)
                    .with_initial_backoff(FIRST_BACKOFF)
                    .with_max_backoff(LONGEST_BACKOFF),
            )
            .timeout_config(TimeoutConfig::builder().operation_attempt_timeout(attempt).build());
        if let Some(profile) = profile {
            loader = loader.profile_name(profile);
        }
        let config = loader.load().await;
        environment::require_whole_key()?;
        // Fetched once, before any call, so that an error here can only be about credentials.
        let credentials = credentials(&config).await?;
        let config = config.into_builder().credentials_provider(SharedCredentialsProvider::new(credentials)).build();
        Ok(Self { config, endpoint: access.endpoint.clone(), last_failure })
    }

    pub fn kms(&self) -> aws_sdk_kms::Client {
        let mut config = aws_sdk_kms::config::Builder::from(&self.config)
            .interceptor(NotInTheClear)
            .interceptor(self.last_failure.clone());
        if let Some(endpoint) = &self.endpoint {
            config = config.endpoint_url(endpoint);
        }
        aws_sdk_kms::Client::from_conf(config.build())
    }

    pub fn secrets_manager(&self) -> aws_sdk_secretsmanager::Client {
        let mut config = aws_sdk_secretsmanager::config::Builder::from(&self.config)
            .interceptor(NotInTheClear)
            .interceptor(self.last_failure.clone());
        if let Some(endpoint) = &self.endpoint {
            config = config.endpoint_url(endpoint);
        }
        aws_sdk_secretsmanager::Client::from_conf(config.build())
    }
}

/// An ARN decides the region, because the service in any other does not know the resource.
async fn region(access: &AwsAccess, resource: &str, profile: Option<&str>) -> Result<String, CustodyError> {
    let named = match (region_of(resource), access.region.as_deref()) {
        (Some(region), Some(configured)) if region != configured => {
            return Err(CustodyError::Wrong(format!(
                "{resource} is in region {region}, but the signer uses {configured}: set region = \"{region}\""
            )));
        }
        (region, configured) => region.or(configured),
    };
    if let Some(region) = named.map(str::to_owned).or_else(environment::region) {
        return Ok(region);
    }
    let mut chain = DefaultRegionChain::builder();
    if let Some(profile) = profile {
        chain = chain.profile_name(profile);
    }
    let found = chain.build().region().await.map(|region| region.to_string()).filter(|region| !region.is_empty());
    found.ok_or_else(|| {
        let why = "no AWS region: set region in the backend's table, AWS_REGION, or region in the profile";
        // Instance metadata may answer at the next start.
        CustodyError::Unavailable(why.into())
    })
}

async fn credentials(config: &SdkConfig) -> Result<Credentials, CustodyError> {
    let provider = config.credentials_provider().ok_or_else(|| no_credentials("no provider"))?;
    provider.provide_credentials().await.map_err(|error| match &error {
        CredentialsError::CredentialsNotLoaded(_) => no_credentials(one_line(&error)),
        // Even the SDK's `InvalidConfiguration` may pass: it includes a role that the instance may not assume yet.
        _ => CustodyError::Unavailable(format!("AWS credentials could not be loaded: {}", one_line(&error))),
    })
}

fn no_credentials(why: impl std::fmt::Display) -> CustodyError {
    CustodyError::Unavailable(format!(
        "no AWS credentials in environment, profile, web identity, container or instance metadata: {why}"
    ))
}

/// Why the last attempt of a call failed. The error of an expired deadline would hide it.
#[derive(Clone, Debug, Default)]
struct LastFailure(Arc<Mutex<Option<String>>>);

impl LastFailure {
    fn get(&self) -> Option<String> {
        self.0.lock().clone()
    }
}

/// Stops requests without TLS, wherever their endpoint comes from.
#[derive(Clone, Copy, Debug)]
struct NotInTheClear;

impl Intercept for NotInTheClear {
    fn name(&self) -> &'static str {
        "holdfast-not-in-the-clear"
    }

    fn read_before_transmit(
        &self,
        context: &BeforeTransmitInterceptorContextRef<'_>,
        _: &RuntimeComponents,
        _: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        Ok(check_endpoint(context.request().uri())?)
    }
}

impl Intercept for LastFailure {
    fn name(&self) -> &'static str {
        "holdfast-last-failure"
    }

    fn read_after_attempt(
        &self,
        context: &FinalizerInterceptorContextRef<'_>,
        _: &RuntimeComponents,
        _: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        let failure = match context.output_or_error() {
            Some(Err(error)) => Some(one_line(error as &dyn Error)),
            _ => None,
        };
        *self.0.lock() = failure;
        Ok(())
    }
}

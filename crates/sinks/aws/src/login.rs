//! Builds the SDK's client with its credentials: a fixed access key, or AWS's credential chain.
//!
//! Invariant: the SDK neither retries requests nor caches credentials. With the SDK's cache, a
//! changed profile file would never be read again.

use aws_config::identity::IdentityCache;
use aws_config::retry::RetryConfig;
use aws_config::timeout::TimeoutConfig;
use aws_config::{BehaviorVersion, Region, SdkConfig};
use aws_credential_types::Credentials;
use aws_credential_types::provider::error::CredentialsError;
use aws_credential_types::provider::{ProvideCredentials, SharedCredentialsProvider, future};
use aws_sdk_sqs::config::StalledStreamProtectionConfig;
use aws_smithy_runtime_api::client::http::{SharedHttpConnector, http_client_fn};
use postrider_core::{Result, Secret};
use postrider_transport::{Audience, AuthConfig, AuthMethod, Credential, Reload};

use crate::client::Client;
use crate::config::AwsConfig;
use crate::connector::Connector;
use crate::target::Target;

/// The parts of the sink that are rebuilt when a secret or a certificate changes.
pub(crate) struct Login {
    pub client: Client,
    /// AWS's credential chain, or `None` if the settings have an access key. Call `token_within` on
    /// it before each request, because the SDK only sees the credentials that were last fetched.
    pub chain: Option<Credential>,
}

impl Reload for Login {
    type Config = (AwsConfig, Target);
    const ADAPTER: &'static str = "aws";

    fn list_secrets((config, _): &mut Self::Config) -> Vec<&mut Secret> {
        let AwsConfig { access_key_id, secret_access_key, session_token, .. } = config;
        [access_key_id, secret_access_key, session_token].into_iter().flatten().collect()
    }

    fn build((config, target): &Self::Config) -> Result<Self> {
        config.check()?;
        let mut chain = None;
        let keys = if let (Some(id), Some(secret)) =
            (&config.access_key_id, &config.secret_access_key)
        {
            let session = config.session_token.as_ref().map_or("", Secret::expose);
            Some(SharedCredentialsProvider::new(build_keys(id.expose(), secret.expose(), session)))
        } else {
            let mut auth = AuthConfig::new().auth(AuthMethod::AwsIam);
            auth.region = Some(target.region.clone());
            auth.token_ca_file.clone_from(&config.token_ca_file);
            chain = Credential::new(&auth, Audience::AwsApi)?;
            chain.clone().map(|chain| SharedCredentialsProvider::new(NewestKeys(chain)))
        };
        let connector = SharedHttpConnector::new(Connector::new(config, target)?);
        let mut sdk = SdkConfig::builder()
            .behavior_version(BehaviorVersion::latest())
            .region(Region::new(target.region.clone()))
            .http_client(http_client_fn(move |_, _| connector.clone()))
            .identity_cache(IdentityCache::no_cache())
            .retry_config(RetryConfig::disabled())
            .timeout_config(TimeoutConfig::disabled())
            .stalled_stream_protection(StalledStreamProtectionConfig::disabled());
        sdk.set_credentials_provider(keys);
        sdk.set_endpoint_url(target.endpoint.as_ref().map(ToString::to_string));
        Ok(Self { client: Client::new(target.service, &sdk.build()), chain })
    }

    fn has_same_address(&self, _: &Self) -> bool {
        true
    }
}

fn build_keys(id: &str, secret: &str, session: &str) -> Credentials {
    let session = (!session.is_empty()).then(|| session.to_owned());
    Credentials::new(id, secret, session, None, "postrider")
}

/// Gives the SDK the credentials that were last fetched from the credential chain.
#[derive(Debug)]
struct NewestKeys(Credential);

impl ProvideCredentials for NewestKeys {
    fn provide_credentials<'a>(&'a self) -> future::ProvideCredentials<'a>
    where
        Self: 'a,
    {
        let token = self.0.last_token();
        let text = token.as_ref().map_or("", |token| token.secret().expose());
        let is_text = text.bytes().all(|byte| byte.is_ascii_graphic() || byte == b'\n');
        future::ProvideCredentials::ready(match Vec::from_iter(text.split('\n'))[..] {
            [id, secret, session] if is_text => Ok(build_keys(id, secret, session)),
            _ => Err(CredentialsError::invalid_configuration(
                "the AWS credentials have a space, a line break or a character that is not ASCII; \
                 remove it",
            )),
        })
    }
}

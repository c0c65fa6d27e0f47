//! Tokens of AWS IAM. A token is a signed request that this client never sends. The database or
//! broker passes the request to AWS for verification.
//!
//! Invariant: a token expires no later than the credentials that signed it.

use std::error::Error as StdError;
use std::time::{Duration, UNIX_EPOCH};

use aws_config::Region;
use aws_config::default_provider::credentials::DefaultCredentialsChain;
use aws_config::environment::EnvironmentVariableRegionProvider;
use aws_config::imds::region::ImdsRegionProvider;
use aws_config::meta::region::RegionProviderChain;
use aws_config::profile::ProfileFileRegionProvider;
use aws_config::provider_config::ProviderConfig;
use aws_config::retry::RetryConfig;
use aws_credential_types::Credentials;
use aws_credential_types::provider::ProvideCredentials;
use aws_credential_types::provider::error::CredentialsError;
use aws_sigv4::http_request::{
    self, SignableBody, SignableRequest, SignatureLocation, SigningSettings,
};
use aws_sigv4::sign::v4::SigningParams;
use aws_smithy_runtime_api::client::http::{
    HttpConnector, HttpConnectorFuture, SharedHttpConnector, http_client_fn,
};
use aws_smithy_runtime_api::client::orchestrator::{HttpRequest, HttpResponse};
use aws_smithy_runtime_api::client::result::ConnectorError;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use postrider_core::{Error, Result, Timestamp};
use url::form_urlencoded::byte_serialize;

use super::audience::Audience;
use super::config::AuthConfig;
use super::error::{outage_error, quote_safely, refusal_error};
use super::exchange::Exchange;
use super::token::{AccessToken, from_unix_time, read_clock};
use crate::error::list_causes;

type Cause = Box<dyn StdError + Send + Sync>;

/// The longest lifetime of a token that RDS, MSK and ElastiCache allow.
const LIFETIME: Duration = Duration::from_secs(900);
const MSK: &str = "kafka-cluster";

/// Checks that the region's name is valid, and that the settings have all that the signed request
/// needs, such as a user and a cache name for Redis.
pub(super) fn check(config: &AuthConfig, audience: &Audience) -> Result<()> {
    let is_legal = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    if config.region.as_ref().is_some_and(|region| !region.chars().all(is_legal)) {
        return Err(Error::for_setting("region", "is not valid")
            .with_remedy("use a name such as eu-west-1"));
    }
    describe_request(config, audience, "").map(drop)
}

pub(super) async fn fetch(config: &AuthConfig, audience: &Audience) -> Result<AccessToken> {
    let exchange = Exchange::new(config, audience);
    let providers = configure_providers(exchange.clone());
    let configured_region =
        config.region.clone().or_else(|| find_region(audience)).map(Region::new);
    let regions = RegionProviderChain::first_try(configured_region)
        .or_else(EnvironmentVariableRegionProvider::new())
        .or_else(ProfileFileRegionProvider::builder().configure(&providers).build())
        .or_else(ImdsRegionProvider::builder().configure(&providers).build());
    let region = regions.region().await;
    let region = region
        .ok_or_else(|| refusal_error("the AWS region is unknown").with_remedy("set `region`"))?;
    let chain = DefaultCredentialsChain::builder().configure(providers).region(region.clone());
    let keys = chain.build().await.provide_credentials().await;
    let keys = keys.map_err(|error| convert_error(&error, exchange.take_failure()))?;
    if matches!(audience, Audience::AwsApi) {
        let end = keys.expiry().and_then(|at| at.duration_since(UNIX_EPOCH).ok());
        let parts = [keys.access_key_id(), keys.secret_access_key()].join("\n");
        let secret = format!("{parts}\n{}", keys.session_token().unwrap_or_default()).into();
        return Ok(AccessToken { secret, expires_at: end.map(from_unix_time) });
    }
    let request = describe_request(config, audience, region.as_ref())?;
    sign(request, keys, region.as_ref(), read_clock())
        .map_err(|cause| refusal_error(format!("cannot sign for this host: {cause}")))
}

fn configure_providers(exchange: Exchange) -> ProviderConfig {
    let client = http_client_fn(move |settings, _| {
        let mut exchange = exchange.clone();
        // The SDK sets short timeouts for the instance metadata service, which does not answer
        // outside AWS. Those timeouts replace ours.
        if let (Some(connect), Some(read)) = (settings.connect_timeout(), settings.read_timeout()) {
            exchange.timeout = connect + read;
        }
        SharedHttpConnector::new(exchange)
    });
    let providers = ProviderConfig::without_region().with_http_client(client);
    providers.with_retry_config(RetryConfig::disabled())
}

fn convert_error(error: &CredentialsError, failure: Option<Error>) -> Error {
    let none = "no AWS credentials were found";
    let remedy = "give the process a role, or set AWS_PROFILE";
    let causes = Vec::from_iter(list_causes(error).map(ToString::to_string));
    let message = format!("AWS: {}", quote_safely(&causes.join(": "), ""));
    match (error, failure) {
        (CredentialsError::CredentialsNotLoaded(_), None) => {
            refusal_error(none).with_remedy(remedy)
        }
        (CredentialsError::CredentialsNotLoaded(_), Some(failure)) => {
            Error::new(failure.kind(), none).with_remedy(remedy).with_source(failure)
        }
        (_, Some(failure)) => failure,
        (CredentialsError::InvalidConfiguration(_), None) => refusal_error(message),
        (_, None) => outage_error(message),
    }
}

/// Finds the region in `….eu-west-1.rds.amazonaws.com` or `….kafka.eu-west-1.amazonaws.com`.
fn find_region(audience: &Audience) -> Option<String> {
    let (Audience::Postgres { host, .. } | Audience::Kafka { host }) = audience else {
        return None;
    };
    let labels = host.split_once(".amazonaws.")?.0.rsplit('.');
    labels.take(2).find(|label| label.matches('-').count() >= 2).map(str::to_owned)
}

/// Finds the ElastiCache cache's name in a host such as `NAME-ID.serverless.…`, `master.NAME.…` or
/// `clustercfg.NAME.…`.
fn find_cache_name(host: &str) -> Option<&str> {
    let mut labels = host.split_once(".cache.amazonaws.")?.0.split('.');
    match (labels.next()?, labels.next()?) {
        (first, "serverless") => Some(first.rsplit_once('-')?.0),
        ("master" | "clustercfg", name) => Some(name),
        _ => None,
    }
}

/// Returns the AWS service's name, and the URL to sign without its scheme.
fn describe_request(
    config: &AuthConfig,
    audience: &Audience,
    region: &str,
) -> Result<(&'static str, String)> {
    let refuse = |key, problem, remedy| Err(Error::for_setting(key, problem).with_remedy(remedy));
    match audience {
        Audience::Redis { user, .. } if user.is_empty() => {
            refuse("user", "is missing", "auth = \"aws-iam\" needs it")
        }
        Audience::Redis { host, user } => {
            let Some(name) = config.scope.as_deref().or(find_cache_name(host)) else {
                let remedy = "set it to the name of the ElastiCache cache";
                return refuse("scope", "is missing", remedy);
            };
            let mut address = format!("{}/?Action=connect&User=", name.to_ascii_lowercase());
            address += &encode(user);
            if host.contains(".serverless.") {
                address += "&ResourceType=ServerlessCache";
            }
            Ok(("elasticache", address))
        }
        _ if config.scope.is_some() => {
            refuse("scope", "with auth = \"aws-iam\", only Redis uses it", "remove it")
        }
        Audience::Postgres { host, port, user } => {
            Ok(("rds-db", format!("{host}:{port}/?Action=connect&DBUser={}", encode(user))))
        }
        Audience::Kafka { .. } => {
            Ok((MSK, format!("kafka.{region}.amazonaws.com/?Action=kafka-cluster%3AConnect")))
        }
        Audience::AwsApi => Ok(Default::default()),
        _ => refuse("auth", "Azure's services do not accept \"aws-iam\"", "use \"entra\""),
    }
}

fn sign(
    (service, mut address): (&str, String),
    keys: Credentials,
    region: &str,
    now: Timestamp,
) -> Result<AccessToken, Cause> {
    let keys_end = keys.expiry().and_then(|at| at.duration_since(UNIX_EPOCH).ok());
    let expires_at = keys_end.map(from_unix_time).into_iter().chain([now.plus(LIFETIME)]).min();
    let mut settings = SigningSettings::default();
    settings.signature_location = SignatureLocation::QueryParams;
    settings.expires_in = Some(LIFETIME);
    let identity = keys.into();
    let parameters = SigningParams::builder().identity(&identity).region(region).name(service);
    let time = UNIX_EPOCH + Duration::from_millis(now.as_millis());
    let parameters = parameters.time(time).settings(settings).build()?.into();
    let url = format!("https://{address}");
    let request = SignableRequest::new("GET", url, std::iter::empty(), SignableBody::empty())?;
    for (name, value) in http_request::sign(request, &parameters)?.output().params() {
        address += &format!("&{name}={}", encode(value));
    }
    if service == MSK {
        address = URL_SAFE_NO_PAD.encode(format!("https://{address}&User-Agent=postrider"));
    }
    Ok(AccessToken { secret: address.into(), expires_at })
}

fn encode(text: &str) -> String {
    String::from_iter(byte_serialize(text.as_bytes())).replace('+', "%20")
}

impl HttpConnector for Exchange {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        let sent = forward(self.clone(), request);
        HttpConnectorFuture::new(async { sent.await.map_err(ConnectorError::io) })
    }
}

async fn forward(exchange: Exchange, request: HttpRequest) -> Result<HttpResponse, Cause> {
    let request = request.try_into_http1x()?.map(|body| body.bytes().unwrap_or_default().to_vec());
    Ok(<HttpResponse>::try_from(exchange.send(request).await?.map(Into::into))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The signatures are those of boto3 and of AWS's MSK signer for Python, for the same input.
    #[test]
    fn tokens_are_signed_as_by_the_libraries_of_aws() {
        let redis = |host: &str| Audience::Redis { host: host.into(), user: "app".into() };
        let host = "db.c1.eu-west-1.rds.amazonaws.com".to_owned();
        let postgres = Audience::Postgres { host, port: 5432, user: "a b@c".into() };
        let kafka = Audience::Kafka { host: "b-1.a-b-c.c2.kafka.eu-west-1.amazonaws.com".into() };
        for audience in [&postgres, &kafka] {
            assert_eq!(find_region(audience).as_deref(), Some("eu-west-1"));
        }
        for (audience, start, signature) in [
            (postgres, "db.c1.eu-west-1.rds.amazonaws.com:5432/?", "88947040ddedc7d0fb7d"),
            (kafka, "https://kafka.eu-west-1.amazonaws.com/?", "9e703fae9fdba648ce38"),
            (redis("master.my-cache.x.euw1.cache.amazonaws.com"), "my-cache/?", "31e3be2b295c"),
            (redis("my-cache-x.serverless.euw1.cache.amazonaws.com"), "my-cache/?", "b12cef3ab7ac"),
        ] {
            let keys = Credentials::new("AKID", "secret", Some("a+b/c=".into()), None, "test");
            let request = describe_request(&AuthConfig::new(), &audience, "eu-west-1").unwrap();
            let now = Timestamp::from_millis(1_700_000_000_000);
            let token = sign(request, keys, "eu-west-1", now).unwrap();
            assert_eq!(token.expires_at, Some(now.plus(LIFETIME)));
            let mut text = token.secret.expose().to_owned();
            if matches!(audience, Audience::Kafka { .. }) {
                text = String::from_utf8(URL_SAFE_NO_PAD.decode(text).unwrap()).unwrap();
            }
            assert!(text.starts_with(start), "{text}");
            assert!(text.contains(&format!("&X-Amz-Signature={signature}")), "{text}");
            assert!(text.contains("&X-Amz-Security-Token=a%2Bb%2Fc%3D"), "{text}");
        }
    }
}

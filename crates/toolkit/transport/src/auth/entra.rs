//! Fetches tokens of Microsoft Entra ID with Azure's SDK.
//!
//! Invariant: each fetch builds a new SDK credential. The SDK's own cache would otherwise return a
//! token that a server has rejected.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use azure_core::cloud::{CloudConfiguration, CustomConfiguration};
use azure_core::credentials::{Secret, TokenCredential};
use azure_core::error::{ErrorKind, ResultExt};
use azure_core::http::headers::Headers;
use azure_core::http::{
    AsyncRawResponse, ClientOptions, HttpClient, Request, RetryOptions, Transport,
};
use azure_identity::{
    AzureCliCredential, AzureCliCredentialOptions, ClientAssertionCredentialOptions,
    ClientSecretCredential, ClientSecretCredentialOptions, ManagedIdentityCredential,
    ManagedIdentityCredentialOptions, UserAssignedId, WorkloadIdentityCredential,
    WorkloadIdentityCredentialOptions,
};
use postrider_core::{EntraCredential, Error, Result};

use super::audience::Audience;
use super::config::AuthConfig;
use super::error::{outage_error, quote_safely, refusal_error};
use super::exchange::Exchange;
use super::token::{AccessToken, from_unix_time};

/// The Azure CLI has one exit code for all failures. These words in its message mean that a retry
/// won't help.
const CLI_REFUSALS: [&str; 4] = ["az login", "AADSTS", "found on PATH", "invalid scope"];

/// Checks the tenant id, the client id and the environment variables that the identity needs,
/// without sending a request.
pub(super) fn check(config: &AuthConfig, audience: &Audience) -> Result<()> {
    build_credential(config, Exchange::new(config, audience)).map(drop)
}

pub(super) async fn fetch(config: &AuthConfig, audience: &Audience) -> Result<AccessToken> {
    let exchange = Exchange::new(config, audience);
    let credential =
        build_credential(config, exchange.clone()).map_err(|error| outage_error(error.chain()))?;
    let scope = config.scope.clone().unwrap_or_else(|| find_scope(audience));
    let response = credential.get_token(&[&scope], None).await;
    let response =
        response.map_err(|error| exchange.take_failure().unwrap_or(convert_error(&error)))?;
    let token = AccessToken::from_line(response.token.secret())
        .ok_or_else(|| outage_error("the response of Entra ID has no token"))?;
    let seconds = response.expires_on.unix_timestamp().try_into().unwrap_or_default();
    Ok(AccessToken { expires_at: Some(from_unix_time(Duration::from_secs(seconds))), ..token })
}

fn build_credential(config: &AuthConfig, exchange: Exchange) -> Result<Arc<dyn TokenCredential>> {
    let cloud = config.authority.as_ref().map(|authority| {
        let mut cloud = CustomConfiguration::default();
        cloud.authority_host.clone_from(authority);
        Arc::new(CloudConfiguration::Custom(cloud))
    });
    let options = ClientOptions {
        // The SDK's retries would take longer than the timeout for connecting.
        retry: RetryOptions::none(),
        transport: Some(Transport::new(Arc::new(exchange))),
        cloud,
        ..ClientOptions::default()
    };
    build_sdk_credential(config.to_identity()?, options)
}

/// Builds the SDK's credential for `identity`. The transport in `options` must limit the size of
/// responses, because the SDK does not.
fn build_sdk_credential(
    identity: EntraCredential,
    options: ClientOptions,
) -> Result<Arc<dyn TokenCredential>> {
    // The error's sources may hold whole responses, so only its own message is kept.
    select_credential(identity, options).map_err(|error| Error::for_setting("credential", error))
}

fn select_credential(
    identity: EntraCredential,
    client_options: ClientOptions,
) -> azure_core::Result<Arc<dyn TokenCredential>> {
    Ok(match identity {
        EntraCredential::ManagedIdentity { client_id } => {
            let user_assigned_id = client_id.map(UserAssignedId::ClientId);
            let options = ManagedIdentityCredentialOptions { user_assigned_id, client_options };
            ManagedIdentityCredential::new(Some(options))?
        }
        EntraCredential::WorkloadIdentity { tenant_id, client_id } => {
            WorkloadIdentityCredential::new(Some(WorkloadIdentityCredentialOptions {
                credential_options: ClientAssertionCredentialOptions { client_options },
                tenant_id,
                client_id,
                ..Default::default()
            }))?
        }
        EntraCredential::ClientSecret { tenant_id, client_id, client_secret } => {
            let secret = Secret::new(client_secret.expose().to_owned());
            let options = ClientSecretCredentialOptions { client_options };
            ClientSecretCredential::new(&tenant_id, client_id, secret, Some(options))?
        }
        EntraCredential::AzureCli { tenant_id } => {
            let options = AzureCliCredentialOptions { tenant_id, ..Default::default() };
            AzureCliCredential::new(Some(options))?
        }
    })
}

/// Returns the default OAuth scope for the audience in Azure's public cloud.
fn find_scope(audience: &Audience) -> String {
    let resource = match audience {
        Audience::Postgres { .. } => "ossrdbms-aad.database.windows.net",
        Audience::Redis { .. } => "redis.azure.com",
        Audience::Kafka { host } => host,
        Audience::ServiceBus(_) => "servicebus.azure.net",
        Audience::Cosmos => "cosmos.azure.com",
        Audience::SqlServer => "database.windows.net",
        Audience::AwsApi | Audience::Http | Audience::SchemaRegistry => return String::new(),
    };
    format!("https://{resource}/.default")
}

/// Converts an SDK error that no failed HTTP request explains, such as a failure of the Azure CLI.
fn convert_error(error: &azure_core::Error) -> Error {
    let message = error.to_string();
    let is_refusal = CLI_REFUSALS.iter().any(|words| message.contains(words));
    let text = quote_safely(&message, "");
    if is_refusal { refusal_error(text) } else { outage_error(text) }
}

#[async_trait]
impl HttpClient for Exchange {
    async fn execute_request(&self, request: &Request) -> azure_core::Result<AsyncRawResponse> {
        let method = request.method().to_string();
        let mut own = http::Request::builder().method(&*method).uri(request.url().as_str());
        for (name, value) in request.headers().iter() {
            own = own.header(name.as_str(), value.as_str());
        }
        let body = azure_core::Bytes::from(request.body()).to_vec();
        let own = own.body(body).with_kind(ErrorKind::Other)?;
        let (head, body) = self.send(own).await.with_kind(ErrorKind::Io)?.into_parts();
        Ok(AsyncRawResponse::from_bytes(head.status.as_u16().into(), Headers::new(), body))
    }
}

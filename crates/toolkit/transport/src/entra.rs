//! Signing in to Microsoft Entra ID, by Microsoft's own library.
//!
//! What lives here: the library's credential for an identity. What does not: asking for tokens.
//! Invariant: no request is sent before the first token is needed, and no response is read
//! beyond 1 MiB.

use std::sync::Arc;

use async_trait::async_trait;
use azure_core::credentials::{Secret, TokenCredential};
use azure_core::error::ErrorKind;
use azure_core::http::policies::{Policy, PolicyResult};
use azure_core::http::{AsyncRawResponse, ClientOptions, Context, Request, Transport};
use azure_identity::{
    AzureCliCredential, AzureCliCredentialOptions, ClientAssertionCredentialOptions,
    ClientSecretCredential, ClientSecretCredentialOptions, ManagedIdentityCredential,
    ManagedIdentityCredentialOptions, UserAssignedId, WorkloadIdentityCredential,
    WorkloadIdentityCredentialOptions,
};
use futures_util::TryStreamExt;
use postrider_core::{EntraCredential, Error, Result};

/// The longest body of a response. One with a token has a few KiB.
const MAX_BODY_BYTES: usize = 1 << 20;

/// Limits the body of each response. The library would read all of it into memory.
#[derive(Debug)]
struct BoundedTransport(Transport);

#[async_trait]
impl Policy for BoundedTransport {
    async fn send(
        &self,
        context: &Context,
        request: &mut Request,
        _next: &[Arc<dyn Policy>],
    ) -> PolicyResult {
        let (status, headers, mut parts) = self.0.send(context, request).await?.deconstruct();
        let mut body = Vec::new();
        while let Some(part) = parts.try_next().await? {
            if body.len() + part.len() > MAX_BODY_BYTES {
                let text = "the response is longer than 1 MiB; check the address of Entra ID";
                return Err(azure_core::Error::with_message(ErrorKind::Io, text));
            }
            body.extend_from_slice(&part);
        }
        Ok(AsyncRawResponse::from_bytes(status, headers, body))
    }
}

/// Builds the credential that fetches tokens for `identity`, with `http` for its requests.
///
/// # Errors
/// `Permanent` for an invalid id, or a missing or invalid environment variable.
pub fn build_entra_credential(
    identity: EntraCredential,
    mut http: ClientOptions,
) -> Result<Arc<dyn TokenCredential>> {
    let transport = BoundedTransport(http.transport.take().unwrap_or_default());
    http.transport = Some(Transport::with_policy(Arc::new(transport)));
    // The error's sources may hold whole responses, so only its own message is kept.
    build(identity, http).map_err(|error| Error::permanent(format!("credential: {error}")))
}

fn build(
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

#[cfg(test)]
mod tests {
    use azure_core::http::headers::Headers;
    use azure_core::http::{HttpClient, RetryOptions, StatusCode};

    use super::*;

    /// Answers with a valid token after this many spaces.
    #[derive(Debug)]
    struct PaddedResponse(usize);

    #[async_trait]
    impl HttpClient for PaddedResponse {
        async fn execute_request(&self, _: &Request) -> PolicyResult {
            let token =
                r#"{"access_token":"a","token_type":"Bearer","expires_in":9,"ext_expires_in":9}"#;
            let body = " ".repeat(self.0) + token;
            Ok(AsyncRawResponse::from_bytes(StatusCode::Ok, Headers::new(), body))
        }
    }

    #[tokio::test]
    async fn an_oversized_response_is_refused() {
        for padding in [0, MAX_BODY_BYTES] {
            let identity = EntraCredential::ClientSecret {
                tenant_id: "a".into(),
                client_id: "a".into(),
                client_secret: postrider_core::Secret::new("a"),
            };
            let transport = Some(Transport::new(Arc::new(PaddedResponse(padding))));
            let http =
                ClientOptions { transport, retry: RetryOptions::none(), ..Default::default() };
            let credential = build_entra_credential(identity, http).unwrap();
            assert_eq!(credential.get_token(&["a"], None).await.is_ok(), padding == 0);
        }
    }
}

//! Gives programs the Entra ID credential of `auth/entra.rs` for use with their own HTTP client.
//!
//! Invariant: no response is read beyond 1 MiB, whichever client fetches it.

use std::sync::Arc;

use async_trait::async_trait;
use azure_core::credentials::TokenCredential;
use azure_core::error::ErrorKind;
use azure_core::http::policies::{Policy, PolicyResult};
use azure_core::http::{AsyncRawResponse, ClientOptions, Context, Request, Transport};
use futures_util::TryStreamExt;
use postrider_core::{EntraCredential, Result};

use crate::auth::{MAX_BODY_BYTES, build_sdk_credential};

/// Limits the body of each response. Azure's SDK would read the whole body into memory.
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
/// No request is sent until the first token is needed.
///
/// # Errors
/// `Permanent` for an invalid id, or a missing or invalid environment variable.
pub fn build_entra_credential(
    identity: EntraCredential,
    mut http: ClientOptions,
) -> Result<Arc<dyn TokenCredential>> {
    let transport = BoundedTransport(http.transport.take().unwrap_or_default());
    http.transport = Some(Transport::with_policy(Arc::new(transport)));
    build_sdk_credential(identity, http)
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

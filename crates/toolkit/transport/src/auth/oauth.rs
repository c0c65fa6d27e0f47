//! Tokens for OAuth 2.0 client credentials (RFC 6749, section 4.4).

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use postrider_core::{Result, Secret};
use url::form_urlencoded::{Serializer, byte_serialize};

use super::audience::Audience;
use super::config::AuthConfig;
use super::error::{outage_error, refusal_error};
use super::exchange::Exchange;
use super::token::AccessToken;

/// The part of the token request that carries the client's id and secret.
#[derive(Clone, Copy)]
enum Placement {
    Header,
    Body,
}

pub(super) async fn fetch(config: &AuthConfig, audience: &Audience) -> Result<AccessToken> {
    let exchange = Exchange::new(config, audience);
    match request_token(config, &exchange, Placement::Header).await {
        // RFC 6749 requires every service to accept the header. But a client may be registered to
        // send its secret in the body, so a refusal is followed by a second request in that form.
        Err(first) if !first.is_retryable() => request_token(config, &exchange, Placement::Body)
            .await
            .map_err(|second| if second.is_retryable() { second } else { first }),
        result => result,
    }
}

async fn request_token(
    config: &AuthConfig,
    exchange: &Exchange,
    placement: Placement,
) -> Result<AccessToken> {
    let request = build_request(config, placement)
        .map_err(|cause| refusal_error(format!("token_url: {cause}")))?;
    let response = exchange.send(request).await?;
    exchange.take_failure().map_or(Ok(()), Err)?;
    let answer = serde_json::from_slice(response.body()).unwrap_or_default();
    let (token, end) = AccessToken::from_json(&answer).ok_or_else(|| {
        outage_error("the response has no access_token").with_remedy("check token_url")
    })?;
    // `expires_in` takes precedence over the expiry inside the token, because it is right even if
    // this host's clock is wrong.
    Ok(AccessToken { expires_at: end.or(token.expires_at), ..token })
}

fn build_request(
    config: &AuthConfig,
    placement: Placement,
) -> http::Result<http::Request<Vec<u8>>> {
    let id = config.client_id.as_deref().unwrap_or_default();
    let secret = config.client_secret.as_ref().map_or("", Secret::expose);
    let mut request = http::Request::post(config.token_url.as_deref().unwrap_or_default())
        .header("content-type", "application/x-www-form-urlencoded")
        .header("accept", "application/json");
    let mut form = Serializer::new(String::new());
    let mut fields = BTreeMap::from([("grant_type", "client_credentials")]);
    fields.extend(config.scope.as_deref().map(|scope| ("scope", scope)));
    fields.extend(config.token_parameters.iter().map(|(name, it)| (&**name, it.expose())));
    form.extend_pairs(fields);
    match placement {
        Placement::Header => {
            let pair = [id, secret].map(|part| String::from_iter(byte_serialize(part.as_bytes())));
            let proof = STANDARD.encode(pair.join(":"));
            request = request.header("authorization", format!("Basic {proof}"));
        }
        Placement::Body => {
            form.append_pair("client_id", id).append_pair("client_secret", secret);
        }
    }
    request.body(form.finish().into_bytes())
}

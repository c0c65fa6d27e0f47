//! Checks that an account's settings keep leases safe: one write region, and a consistency level of
//! Session or stronger.
//!
//! Invariant: the store opens unchecked only if the service refuses to show the settings. An
//! identity may have access to the containers but not to the account.
//!
//! The SDK reads the same settings but does not expose them, so this file sends its own request.

use std::time::Duration;

use azure_core::credentials::Secret as AzureSecret;
use azure_core::hmac::hmac_sha256;
use azure_core::http::{AsyncRawResponse, Method, Request, Url, new_http_client};
use azure_core::time::{OffsetDateTime, to_rfc7231};
use futures_util::TryStreamExt;
use postrider_core::{Error, Notice, Result};
use postrider_transport::AccessToken;
use serde_json::Value;

use crate::config::CosmosConfig;

/// The version of the REST API. The format of an account's settings has not changed for years.
const API_VERSION: &str = "2018-12-31";
/// The timeout for reading the account's settings.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// The size limit of the response with an account's settings. A real response has a few KiB.
const MAX_BODY_BYTES: usize = 1 << 20;
/// The consistency levels at which a relay that takes over may not see its predecessor's writes.
const TOO_WEAK: [&str; 2] = ["Eventual", "ConsistentPrefix"];

/// The result of a check that found nothing wrong.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum AccountCheck {
    Passed,
    /// The service refuses to show the settings.
    Denied,
    /// The request failed for a reason that may pass, such as a timeout.
    Unanswered,
}

/// Returns the warning for an account whose settings could not be read.
pub(crate) fn describe_unchecked() -> Notice {
    let problem = "the account's settings could not be read, so its consistency and multi-region \
        writes are not checked, and a wrong value can lose events";
    Notice::new(None, problem).with_remedy(
        "make sure that consistency is Session or stronger and that multi-region writes are off",
    )
}

/// Refuses an account in which two relays could both hold a lease, or could read outdated data.
///
/// # Errors
/// `Permanent`, with the remedy; `Transient` for a response longer than 1 MiB.
pub(crate) async fn check(
    config: &CosmosConfig,
    token: Option<AccessToken>,
) -> Result<AccountCheck> {
    let answer = tokio::time::timeout(READ_TIMEOUT, read(config, token)).await;
    match answer.unwrap_or(Ok(None))? {
        Some((200, body)) => match serde_json::from_slice(&body) {
            Ok(account) => check_account(&account).map(|()| AccountCheck::Passed),
            Err(_) => Ok(AccountCheck::Unanswered),
        },
        None | Some((408 | 429 | 500.., _)) => Ok(AccountCheck::Unanswered),
        Some(_) => Ok(AccountCheck::Denied),
    }
}

fn check_account(account: &Value) -> Result<()> {
    if account["enableMultipleWriteLocations"] == true {
        return Err(Error::permanent(
            "the account has multi-region writes, so two relays could hold the same lease and \
             concurrent writes could be lost",
        )
        .with_remedy("turn multi-region writes off (several read regions are fine)"));
    }
    let level = account["userConsistencyPolicy"]["defaultConsistencyLevel"].as_str();
    match level.filter(|level| TOO_WEAK.contains(level)) {
        Some(level) => Err(Error::permanent(format!(
            "the account's default consistency is {level}, so a relay could read outdated \
             checkpoints and dead letters after a takeover"
        ))
        .with_remedy("set it to Session or stronger")),
        None => Ok(()),
    }
}

/// Asks for the account's settings, and returns the response's status and body, if one comes.
///
/// # Errors
/// `Transient` for an oversized response. The SDK would read the same response without a limit.
async fn read(config: &CosmosConfig, token: Option<AccessToken>) -> Result<Option<(u16, Vec<u8>)>> {
    let Some(response) = request_settings(config, token).await else { return Ok(None) };
    let (status, _, mut parts) = response.deconstruct();
    let mut body = Vec::new();
    while let Ok(Some(part)) = parts.try_next().await {
        if body.len() + part.len() > MAX_BODY_BYTES {
            return Err(Error::transient(
                "read the account's settings: the response is longer than 1 MiB",
            )
            .with_remedy("check the `url` setting"));
        }
        body.extend_from_slice(&part);
    }
    Ok(Some((status.into(), body)))
}

async fn request_settings(
    config: &CosmosConfig,
    token: Option<AccessToken>,
) -> Option<AsyncRawResponse> {
    let account = config.parse_account().ok()?;
    let date = to_rfc7231(&OffsetDateTime::now_utc());
    let authorization = match token {
        None => {
            let key = AzureSecret::new(account.key?.expose().to_owned());
            let text = format!("get\n\n\n{}\n\n", date.to_ascii_lowercase());
            format!("type=master&ver=1.0&sig={}", hmac_sha256(&text, &key).ok()?)
        }
        Some(token) => format!("type=aad&ver=1.0&sig={}", token.secret().expose()),
    };
    let mut request = Request::new(Url::parse(&account.endpoint).ok()?, Method::Get);
    let headers = [
        ("x-ms-date", date),
        ("x-ms-version", API_VERSION.to_owned()),
        ("authorization", percent_encode(&authorization)),
    ];
    for (name, value) in headers {
        request.headers_mut().insert(name, value);
    }
    new_http_client(None).execute_request(&request).await.ok()
}

/// Percent-encodes text for use in a URL, as the service requires.
fn percent_encode(text: &str) -> String {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte);
    let encode = |byte| if plain(byte) { char::from(byte).into() } else { format!("%{byte:02X}") };
    text.bytes().map(encode).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn what_would_break_the_fence_is_refused() {
        let account = |several: bool, level: &str| {
            check_account(&json!({
                "enableMultipleWriteLocations": several,
                "userConsistencyPolicy": { "defaultConsistencyLevel": level },
            }))
        };
        for level in ["Session", "BoundedStaleness", "Strong"] {
            assert!(account(false, level).is_ok(), "{level}");
            let error = account(true, level).expect_err("several regions");
            assert!(error.to_string().contains("multi-region writes"), "{error}");
        }
        for level in TOO_WEAK {
            let error = account(false, level).expect_err(level);
            assert!(error.to_string().contains(level), "{error}");
        }
        assert!(check_account(&json!({})).is_ok());
    }

    #[test]
    fn a_signature_is_encoded() {
        assert_eq!(
            percent_encode("type=master&sig=a+/b=="),
            "type%3Dmaster%26sig%3Da%2B%2Fb%3D%3D"
        );
    }
}

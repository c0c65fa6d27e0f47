//! Authenticates a connection by SASL.
//!
//! Invariant: a wrong password ends the connection. An anonymous login grants nothing until the
//! client sends tokens.

use bytes::Bytes;
use fe2o3_amqp_types::sasl::{SaslCode, SaslInit, SaslMechanisms, SaslOutcome};
use serde_amqp::primitives::{Array, Symbol};

use super::ConnectionContext;
use crate::refusal::{Refusal, condition};
use crate::wire;

const ANONYMOUS: &str = "ANONYMOUS";
const PLAIN: &str = "PLAIN";
/// Microsoft's name for an anonymous login that tokens follow. The .NET client offers no other.
const MSSBCBS: &str = "MSSBCBS";

/// Sends the list of supported SASL mechanisms.
pub(crate) fn offer_mechanisms(context: &mut ConnectionContext) -> Result<(), Refusal> {
    let names = [ANONYMOUS, PLAIN, MSSBCBS].map(Symbol::from).to_vec();
    context.out.push_sasl(&SaslMechanisms { sasl_server_mechanisms: Array::from(names) })
}

/// Checks the client's `sasl-init` frame, and sends the outcome.
pub(crate) fn authenticate(context: &mut ConnectionContext, body: &Bytes) -> Result<(), Refusal> {
    let init: SaslInit = wire::decode(body)?;
    let is_accepted = match init.mechanism.as_str() {
        ANONYMOUS | MSSBCBS => true,
        PLAIN => {
            let response = init.initial_response.unwrap_or_default();
            let known = is_valid_login(context, &response);
            if known {
                context.tokens.allow_everything();
            }
            known
        }
        _ => false,
    };
    let code = if is_accepted { SaslCode::Ok } else { SaslCode::Auth };
    context.out.push_sasl(&SaslOutcome { code, additional_data: None })?;
    if is_accepted {
        return Ok(());
    }
    Err(Refusal::new(condition::UNAUTHORIZED, "The name, the key or the mechanism is wrong."))
}

/// Checks a PLAIN response, `identity NUL name NUL key`. The identity may be empty.
fn is_valid_login(context: &ConnectionContext, response: &[u8]) -> bool {
    let config = &context.shared.config;
    let mut parts = response.split(|byte| *byte == 0).skip(1);
    let name = parts.next() == Some(config.shared_access_key_name.as_bytes());
    let key = parts.next() == Some(config.shared_access_key.as_bytes());
    name && key && parts.next().is_none()
}

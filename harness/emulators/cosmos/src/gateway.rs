//! Chooses what must be translated between a client and Microsoft's emulator, or refused.
//!
//! Invariant: a request that the emulator would answer with too little gets an error instead.

use azure_core::http::{Method, Request};
use serde_json::{Value, json};

use crate::request::{Operation, content, header, segments};
use crate::service::{Outcome, Service, error};
use crate::{query, rows};

/// Why a request cannot be served here, or nothing.
pub(crate) fn refusal(request: &Request) -> Option<&'static str> {
    let has =
        |name, text: &str| header(request, name).is_some_and(|v| v.eq_ignore_ascii_case(text));
    if segments(request.url().path()) == ["addresses"] {
        Some("this emulator has no direct mode; set ConnectionMode = ConnectionMode.Gateway")
    } else if has("x-ms-cosmos-batch-atomic", "false") {
        Some("this emulator has no bulk execution; turn AllowBulkExecution off")
    } else if has("a-im", "Full-Fidelity Feed") {
        Some("this emulator's change feed has no old versions or deletes; read the latest version")
    } else {
        None
    }
}

/// Answers any request but one for the change feed.
pub(crate) async fn answer(service: &Service, request: &Request, operation: Operation) -> Outcome {
    let posted = (request.method() == Method::Post).then(|| Operation::of_post(request));
    let outcome = match (operation, posted) {
        (Operation::Account, _) => Ok(read_account(service, request).await),
        (Operation::Batch, _) if rows::is_rows(content(request)) => {
            run_rows(service, request).await
        }
        (Operation::QueryPlan, _) => query::plan(service, request).await,
        (_, Some(Operation::Query)) => query::run(service, request).await,
        (Operation::Container | Operation::Other, _) => {
            Ok(service.forward_request(&respell_indexing_mode(request)).await)
        }
        _ => Ok(service.forward_request(request).await),
    };
    outcome.unwrap_or_else(|why| Outcome::Answer(error(400, None, &why)))
}

/// The .NET client refuses to query without these settings. On Windows, it plans queries by them.
async fn read_account(service: &Service, request: &Request) -> Outcome {
    let settings = json!({
        "maxSqlQueryInputLength": 262_144,
        "maxJoinsPerSqlQuery": 5,
        "maxLogicalAndPerSqlQuery": 500,
        "maxLogicalOrPerSqlQuery": 500,
        "maxInExpressionItemsCount": 16_000,
        "sqlAllowAggregateFunctions": true,
        "sqlAllowLike": true,
        "sqlAllowTop": true,
    });
    let outcome = service.forward_request(request).await;
    let outcome = outcome.map_content(|mut account| {
        account["queryEngineConfiguration"] = settings.to_string().into();
        Ok(account.to_string().into())
    });
    outcome.await
}

/// The .NET client writes `Consistent`. The service stores that in lower case, which is the only
/// spelling that the relay's SDK reads.
fn respell_indexing_mode(request: &Request) -> Request {
    let mut request = request.clone();
    if let Ok(mut body) = serde_json::from_slice::<Value>(content(&request))
        && let Some(Value::String(mode)) = body.pointer_mut("/indexingPolicy/indexingMode")
    {
        mode.make_ascii_lowercase();
        request.set_body(body.to_string());
    }
    request
}

async fn run_rows(service: &Service, request: &Request) -> Result<Outcome, String> {
    let operations = rows::decode(content(request))?;
    let mut request = request.clone();
    request.set_body(serde_json::to_vec(&operations).map_err(|why| why.to_string())?);
    let outcome = service.forward_request(&request).await;
    Ok(outcome.map_content(|results| rows::encode(&operations, results)).await)
}

//! Plans and runs a query, in the SQL that Microsoft's emulator understands.
//!
//! Invariant: a plan that would make a client merge the ranges' results wrongly is refused.

use azure_core::http::Request;
use azure_core::http::headers::HeaderName;
use serde_json::{Value, json};

use crate::aggregates::{self, Nested};
use crate::request::content;
use crate::service::{Outcome, Service};
use crate::sql::{self, Token};

/// Asks for results in binary JSON, which this program cannot change.
const FORMATS: HeaderName = HeaderName::from_static("x-ms-cosmos-supported-serialization-formats");

const UNPLANNED: &str = "this emulator does not plan GROUP BY, and plans an aggregate only as \
                         SELECT VALUE COUNT(…) FROM …, or the same with SUM, MIN, MAX or AVG";
const RESUMED: &str = "this emulator cannot continue an ORDER BY from a continuation token; read \
                       all pages with one iterator, or use OFFSET and LIMIT";

/// A request's query and parameters.
struct Query {
    tokens: Vec<Token>,
    parameters: Value,
}

impl Query {
    fn parse(request: &Request) -> Result<Self, String> {
        let body: Value = serde_json::from_slice(content(request))
            .map_err(|why| format!("the query's request is not JSON: {why}"))?;
        // The emulator would ignore the filter, and repeat documents.
        if !body["resumeFilter"].is_null() {
            return Err(RESUMED.into());
        }
        let text = body["query"].as_str().ok_or("the request has no query")?;
        let parameters = Value::from(body["parameters"].as_array().cloned().unwrap_or_default());
        Ok(Self { tokens: sql::translate(text, &parameters)?, parameters })
    }

    fn to_request(&self, request: &Request, text: &str) -> Request {
        let mut request = request.clone();
        request.set_body(json!({ "query": text, "parameters": self.parameters }).to_string());
        request
    }
}

pub(crate) async fn run(service: &Service, request: &Request) -> Result<Outcome, String> {
    let query = Query::parse(request)?;
    let Some(nested) = Nested::parse(&query.tokens) else {
        let request = query.to_request(request, &sql::join(&query.tokens));
        return Ok(service.forward_request(&request).await);
    };
    let mut request = query.to_request(request, &nested.query);
    request.headers_mut().remove(FORMATS);
    let outcome = service.forward_request(&request).await.map_content(|mut page| {
        for row in page["Documents"].as_array_mut().into_iter().flatten() {
            *row = nested.fill(row);
        }
        Ok(page.to_string().into())
    });
    Ok(outcome.await)
}

pub(crate) async fn plan(service: &Service, request: &Request) -> Result<Outcome, String> {
    let query = Query::parse(request)?;
    let request = query.to_request(request, &sql::join(&query.tokens));
    let outcome = service.forward_request(&request).await.map_content(|mut plan| {
        complete_plan(&mut plan["queryInfo"], &query.tokens)?;
        Ok(plan.to_string().into())
    });
    Ok(outcome.await)
}

fn complete_plan(info: &mut Value, query: &[Token]) -> Result<(), &'static str> {
    let has = |list: &str| info[list].as_array().is_some_and(|all| !all.is_empty());
    if has("groupByExpressions") || (has("aggregates") && !info["limit"].is_null()) {
        return Err(UNPLANNED);
    }
    if has("aggregates") {
        info["rewrittenQuery"] = aggregates::write_for_range(query).ok_or(UNPLANNED)?.into();
        // One value has no order.
        info["orderBy"] = json!([]);
        info["orderByExpressions"] = json!([]);
        if info["aggregates"] == json!(["Avg"]) {
            info["aggregates"] = json!(["Average"]);
        }
    }
    if let Some(text) = info["rewrittenQuery"].as_str() {
        info["rewrittenQuery"] = sql::to_service(text).into();
    }
    Ok(())
}

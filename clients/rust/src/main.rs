//! Answers the kit's requests; see clients/kit/README.md.

mod blocking;
mod drivers;
mod inbox;
mod protocol;
mod steps;

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use futures_util::future::try_join_all;
use postrider_app::decode::{self, Properties};
use postrider_app::webhook::{Verifier, sign};
use postrider_app::{Error, Received};
use serde_json::{Value, json};

use crate::protocol::{Request, Result, find_code, show};

fn decode(request: &Request) -> Result<Received> {
    let body = BASE64_STANDARD.decode(&request.base64)?;
    let headers = &request.headers;
    let properties = Properties {
        message_id: request.id.as_deref(),
        session_id: request.key.as_deref(),
        subject: request.r#type.as_deref(),
        content_type: request.content_type.as_deref(),
    };
    let event = match request.transport.as_str() {
        "kafka" => {
            decode::from_kafka(properties.session_id.unwrap_or("").as_bytes(), headers, &body)
        }
        "servicebus" => decode::from_service_bus(properties, headers, &body),
        "rabbitmq" => decode::from_rabbitmq(properties, headers, &body),
        "nats" => decode::from_nats(headers, &body),
        "redis" => {
            let fields = headers.iter().map(|(name, text)| (name.as_str(), text.as_bytes()));
            decode::from_redis(fields.chain([("payload", &body[..])]))
        }
        "sqs" => decode::from_sqs(headers, str::from_utf8(&body)?),
        "feed" => decode::from_feed(&body),
        _ => Verifier::new(&request.keys)?.verify(headers, &body),
    };
    Ok(event?)
}

async fn answer(line: &str) -> Result<Vec<Value>> {
    let request: Arc<Request> = Arc::new(serde_json::from_str(line)?);
    match request.op.as_str() {
        "verify" | "decode" => Ok(vec![show(&decode(&request)?)]),
        "sign" => {
            let signed = sign(&request.keys[0], request.event.build()?)?;
            let headers = BTreeMap::from_iter(signed.headers);
            Ok(vec![json!({ "headers": headers, "base64": BASE64_STANDARD.encode(signed.body) })])
        }
        "bench" => drivers::bench(&request).await,
        _ => {
            let copies = (0..request.copies.max(1)).map(|_| drivers::transact(request.clone()));
            Ok(try_join_all(copies).await?.concat())
        }
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    for line in std::io::stdin().lines() {
        let reply = match answer(&line?).await {
            Ok(results) => json!({ "results": results }),
            Err(error) => {
                let message =
                    error.downcast_ref().map_or_else(|| format!("{error:?}"), Error::chain);
                json!({ "error": find_code(&error), "message": message })
            }
        };
        println!("{reply}");
    }
    Ok(())
}

//! Plays a request's steps in any driver's transaction.

use std::time::Duration;

use postrider_app::adapter::async_trait;
use postrider_app::types::{OnDuplicate, TraceContext};
use postrider_app::{EventId, NewEvent, Outbox};
use serde_json::Value;

use crate::protocol::{Event, Request, Result, Step, Unrepresentable, find_code};

pub enum Call<'a> {
    Append(Vec<NewEvent>),
    Cancel(EventId),
    FirstTime(&'a str, EventId),
    Prune(&'a str, Duration),
    Appended,
    Committed,
    Reset,
}

#[async_trait]
pub trait Session: Send {
    async fn run_sql(&mut self, sql: &str) -> Result<()>;
    async fn call(&mut self, outbox: &Outbox, call: Call<'_>) -> Result<Value>;
}

/// Implements `Session` for a type of an async driver, given how it runs plain SQL.
macro_rules! session {
    ($type:ty, |$tx:ident, $sql:ident| $run:expr) => {
        #[postrider_app::adapter::async_trait]
        impl $crate::steps::Session for $type {
            async fn run_sql(&mut self, $sql: &str) -> Result<()> {
                let $tx = self;
                Ok($run.await.map(drop)?)
            }

            async fn call(&mut self, outbox: &Outbox, call: Call<'_>) -> Result<Value> {
                Ok(match call {
                    Call::Append(events) => json!(outbox.append(self, &events).await?),
                    Call::Cancel(id) => outbox.cancel(self, id).await?.into(),
                    Call::FirstTime(name, id) => outbox.first_time(self, name, id).await?.into(),
                    Call::Prune(name, age) => outbox.prune_inbox(self, name, age).await?.into(),
                    Call::Appended => outbox.appended(self).await?.iter().map(show).collect(),
                    Call::Committed => outbox.committed(self).await?.iter().map(show).collect(),
                    Call::Reset => outbox.reset(self).await?.into(),
                })
            }
        }
    };
}
pub(crate) use session;

pub async fn play(tx: &mut dyn Session, request: &Request, steps: &[Step]) -> Result<Vec<Value>> {
    let mut results = Vec::new();
    for step in steps {
        results.push(match play_step(tx, request, step).await {
            Err(error) if step.catch => find_code(&error).into(),
            result => result?,
        });
    }
    Ok(results)
}

async fn play_step(tx: &mut dyn Session, request: &Request, step: &Step) -> Result<Value> {
    let traceparent = request.traceparent.clone();
    let outbox = Outbox::new()
        .schema(request.schema.as_deref().unwrap_or("postrider"))
        .name(request.outbox.as_deref().unwrap_or("outbox"))
        .on_duplicate(if step.ignore { OnDuplicate::Ignore } else { OnDuplicate::Fail })
        .trace(move || TraceContext::new(traceparent.clone()?, None).ok());
    let call = match step.r#do.as_str() {
        "append" => {
            let call = Call::Append(vec![step.event.build()?]);
            return Ok(tx.call(&outbox, call).await?[0].take());
        }
        "appendAll" => Call::Append(step.events.iter().map(Event::build).collect::<Result<_>>()?),
        "cancel" => Call::Cancel(step.id.parse().or(Err(Unrepresentable("append.invalid")))?),
        "firstTime" => Call::FirstTime(&step.consumer, step.id.parse()?),
        "pruneInbox" => {
            let seconds = step.seconds.try_into().or(Err(Unrepresentable("inbox.invalid")))?;
            Call::Prune(&step.consumer, Duration::from_secs(seconds))
        }
        "appended" => Call::Appended,
        "committed" => Call::Committed,
        "reset" => Call::Reset,
        "savepoint" => {
            tx.run_sql("SAVEPOINT s").await?;
            let results = Box::pin(play(tx, request, &step.steps)).await?;
            if step.end == "rollback" {
                tx.run_sql("ROLLBACK TO s").await?;
            }
            return Ok(results.into());
        }
        _ => return tx.run_sql(&step.text).await.map(Value::from),
    };
    tx.call(&outbox, call).await
}

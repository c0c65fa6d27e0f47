//! Plays a request's steps as the handler of an inbox.

use std::error::Error as _;
use std::sync::{Arc, Mutex};

use futures_util::StreamExt;
use postrider_app::{AsyncPool, Decision, Error, Feed, Inbox, Received};
use serde_json::{Value, json};

use crate::protocol::{Once, Request, Result, Step};
use crate::steps::{Session, play};

const FAILURE: &str = "the handler fails";

/// One request's use of an inbox, and what its handler and hook have seen.
pub struct Run<'a> {
    pub request: &'a Request,
    pub once: &'a Once,
    seen: Arc<Mutex<Vec<Value>>>,
}

impl<'a> Run<'a> {
    pub fn new(request: &'a Request) -> Option<Self> {
        Some(Self { request, once: request.once.as_ref()?, seen: Arc::default() })
    }

    pub fn pool_size(&self) -> u8 {
        if self.once.single { 1 } else { 16 }
    }

    pub fn open<P>(&self, pool: P) -> Inbox<P> {
        let inbox = Inbox::new(pool, &self.once.consumer);
        let Some(decisions) = self.once.hook.clone() else { return inbox };
        let seen = Arc::clone(&self.seen);
        inbox.on_failure(move |failure| {
            let code = failure.error.code_id().unwrap_or("other");
            seen.lock().unwrap().push(format!("{failure} {code}").into());
            std::future::ready(match decisions[failure.attempt as usize - 1].as_str() {
                "retry" => Decision::Retry,
                "skip" => Decision::Skip,
                _ => Decision::Stop,
            })
        })
    }

    pub fn find_feed<C: Default>(&self) -> Option<Feed<C>> {
        let feed = self.once.feed.as_ref()?;
        Some(Feed::new(C::default(), &feed.url).token(&feed.token).restart_when_gone(feed.restart))
    }

    /// Plays the steps of a delivery, or else those of the request.
    pub async fn handle(
        &self,
        tx: &mut dyn Session,
        event: &Received,
        delivery: Option<&Step>,
    ) -> Result<()> {
        let request = self.request;
        play(tx, request, delivery.map_or(&request.steps, |one| &one.steps)).await?;
        if delivery.map_or(&request.end, |one| &one.end) == "rollback" || event.event_type == "Stop"
        {
            return Err(FAILURE.into());
        }
        self.seen.lock().unwrap().push(json!(event.id));
        Ok(())
    }

    pub fn report_feed(&self, end: Error) -> Result<Vec<Value>> {
        if is_own(&end) { Ok(self.seen.lock().unwrap().clone()) } else { Err(end.into()) }
    }

    pub async fn play<D, P: AsyncPool<D, Transaction: Session>>(
        &self,
        pool: P,
    ) -> Result<Vec<Value>> {
        let inbox = self.open(pool);
        if let Some(feed) = self.find_feed() {
            let Err(end) =
                inbox.read_feed(&feed, async |tx, event| self.handle(tx, event, None).await).await;
            return self.report_feed(end);
        }
        let deliver = async |id: &str, steps: Option<&'a Step>| {
            let event = make_event(id)?;
            inbox.handle_once(&event, async |tx, event| self.handle(tx, event, steps).await).await
        };
        let Some(deliveries) = &self.once.deliveries else {
            return Ok(vec![deliver(&self.once.id, None).await?.into()]);
        };
        let calls = futures_util::stream::iter(deliveries).map(|one| deliver(&one.id, Some(one)));
        Ok(calls.buffered(self.once.workers).map(report_delivery).collect().await)
    }
}

pub fn make_event(id: &str) -> Result<Received, Error> {
    let mut event = Received::new(id.parse()?);
    event.key = "k".to_owned();
    event.topic = "t".to_owned();
    Ok(event)
}

pub fn report_delivery(result: Result<bool, Error>) -> Value {
    match result {
        Ok(is_new) => is_new.into(),
        Err(error) if is_own(&error) => format!("own {error}").into(),
        Err(error) => error.chain().into(),
    }
}

fn is_own(error: &Error) -> bool {
    error.source().is_some_and(|source| source.to_string() == FAILURE)
}

//! Plays a request's steps as the handler of an inbox.

use std::error::Error as _;
use std::future::poll_fn;
use std::marker::PhantomData;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::{Arc, Mutex, OnceLock};
use std::task::Poll;

use futures_util::{FutureExt, StreamExt, TryStreamExt};
use postrider_app::adapter::{AsyncPool, async_trait};
use postrider_app::{Decision, Error, Feed, Inbox, Received};
use serde_json::{Value, json};
use sqlx::{AssertSqlSafe, Connection, Executor, PgConnection};

use crate::protocol::{Once, Request, Result, Step};
use crate::steps::{Session, play};

const FAILURE: &str = "the handler fails";

/// The inbox's pool, through which a handler may read.
#[async_trait]
pub trait SharedPool: Send + Sync {
    async fn run_sql(&self, sql: &str) -> Result<()>;
}

struct AsyncShared<P, D>(P, PhantomData<fn() -> D>);

#[async_trait]
impl<D, P: AsyncPool<D, Transaction: Session> + Send> SharedPool for AsyncShared<P, D> {
    async fn run_sql(&self, sql: &str) -> Result<()> {
        let mut guard = self.0.begin_guard().await?;
        P::lend(&mut guard).run_sql(sql).await?;
        P::commit(guard).await
    }
}

/// One request's use of an inbox, and what its handler and hook have seen.
pub struct Run<'a> {
    pub request: &'a Request,
    pub once: &'a Once,
    pub pool: OnceLock<Box<dyn SharedPool>>,
    seen: Arc<Mutex<Vec<Value>>>,
}

impl<'a> Run<'a> {
    pub fn new(request: &'a Request) -> Option<Self> {
        let once = request.once.as_ref()?;
        Some(Self { request, once, pool: OnceLock::new(), seen: Arc::default() })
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
        for step in delivery.map_or(&request.steps, |one| &one.steps) {
            match self.pool.get().filter(|_| step.on == "pool") {
                Some(pool) => pool.run_sql(&step.text).await?,
                None => play(tx, request, std::slice::from_ref(step)).await.map(drop)?,
            }
        }
        assert!(!delivery.is_some_and(|one| one.panic), "{FAILURE}");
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

    pub async fn play<D: 'static, P>(&self, pool: P) -> Result<Vec<Value>>
    where
        P: AsyncPool<D, Transaction: Session> + Clone + Send + 'static,
    {
        self.pool.get_or_init(|| Box::new(AsyncShared::<P, D>(pool.clone(), PhantomData)));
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
        let calls = futures_util::stream::iter(deliveries)
            .map(|one| self.watch(deliver(&one.id, Some(one)), one.cancel));
        calls.buffered(self.once.workers).try_collect().await
    }

    async fn watch(
        &self,
        call: impl Future<Output = Result<bool, Error>>,
        cancel: Option<usize>,
    ) -> Result<Value> {
        let result = drop_after(AssertUnwindSafe(call).catch_unwind(), cancel).await;
        if let Some(sql) = self.once.audit.clone().filter(|_| cancel.is_some()) {
            PgConnection::connect(&self.request.db.url).await?.execute(AssertSqlSafe(sql)).await?;
        }
        Ok(result.map_or_else(|| "cancelled".into(), report_delivery))
    }
}

/// Drops a call when it has waited so many times.
async fn drop_after<T>(call: impl Future<Output = T>, waits: Option<usize>) -> Option<T> {
    let mut call = pin!(call);
    let mut count = 0..;
    poll_fn(|context| match call.as_mut().poll(context) {
        Poll::Pending if count.next() == waits => Poll::Ready(None),
        polled => polled.map(Some),
    })
    .await
}

pub fn make_event(id: &str) -> Result<Received, Error> {
    let mut event = Received::new(id.parse()?);
    event.key = "k".to_owned();
    event.topic = "t".to_owned();
    Ok(event)
}

pub fn report_delivery(result: std::thread::Result<Result<bool, Error>>) -> Value {
    let Ok(result) = result else { return "panicked".into() };
    match result {
        Ok(is_new) => is_new.into(),
        Err(error) if is_own(&error) => format!("own {error}").into(),
        Err(error) => error.chain().into(),
    }
}

fn is_own(error: &Error) -> bool {
    error.source().is_some_and(|source| source.to_string() == FAILURE)
}

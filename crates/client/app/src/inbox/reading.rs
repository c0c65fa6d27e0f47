//! Handles the events of the HTTP feed, and saves the cursor in each handler's transaction.

use std::convert::Infallible;

use postrider_core::store::marks::name_row;

use super::cursor::CursorStep;
use super::delivery::{Delivery, Tries};
use super::worker::AsyncWorker;
use crate::adapter::Value::Text;
use crate::adapter::{AsyncPool, Handler};
use crate::feed::Reader;
use crate::statements::{READ_CURSOR, SAVE_CURSOR};
use crate::{BoxError, Feed, Inbox, Received, Result};

impl<P> Inbox<P> {
    /// Handles each event of the HTTP feed once, from the saved cursor on. To stop, drop the call.
    ///
    /// It retries after a failure of the network or the feed. With a
    /// [hook](Self::on_failure), it also waits for a database that is down.
    ///
    /// # Errors
    /// Those of [`handle_once`](Self::handle_once), and the codes `reader.refused` and
    /// `reader.gone`.
    pub fn read_feed<'a, D: 'a, H, E>(
        &'a self,
        feed: &'a Feed,
        handler: H,
    ) -> impl Future<Output = Result<Infallible>> + Send
    where
        P: AsyncPool<D>,
        H: AsyncFnOnce(&mut P::Transaction, &Received) -> Result<(), E>, // Write `async |tx, e|`.
        H: for<'t, 'e> Handler<&'t mut P::Transaction, &'e Received, Result<(), E>> + 'a,
        E: Into<BoxError> + 'a,
    {
        let worker = AsyncWorker::new(&self.pool, handler);
        let delivery = Delivery::new(Box::new(worker), &self.options);
        let reader = Reader::new(feed);
        async move { delivery?.read(reader?).await }
    }
}

impl Delivery<'_> {
    pub(super) async fn read(&mut self, mut reader: Reader<'_>) -> Result<Infallible> {
        self.outlasts_outages = self.options.on_failure.is_some();
        let mut tries = Tries::default();
        let name = loop {
            match self.find_cursor_name(&reader.filter).await {
                Ok(name) => break name,
                Err(error) => self.recover(&mut tries, error).await?,
            }
        };
        loop {
            let mut tries = Tries::default();
            let mut cursor = loop {
                match self.read_cursor(&name).await {
                    Ok(cursor) => break cursor,
                    Err(error) => self.recover(&mut tries, error).await?,
                }
            };
            for (after, event) in reader.fetch(&cursor).await? {
                let before = std::mem::replace(&mut cursor, after.clone());
                self.step =
                    Some(CursorStep { name: name.clone(), before, after, ..CursorStep::default() });
                match event {
                    Some(event) => self.deliver(&event).await.map(drop)?,
                    None => self.pass().await?,
                }
                if self.step.take().is_some_and(|step| step.is_overtaken) {
                    break;
                }
            }
        }
    }

    /// Gives the first filter the consumer's own row, as the packages for other languages do.
    async fn find_cursor_name(&mut self, filter: &str) -> Result<String> {
        let consumer = &self.options.consumer;
        let owner = name_row("filter", consumer, "");
        self.begin().await?;
        self.session()?.run(&SAVE_CURSOR, &[Text(&owner), Text(filter), Text("")]).await?;
        self.commit().await?;
        let is_first = self.read_cursor(&owner).await? == filter;
        Ok(if is_first { consumer.clone() } else { name_row("cursor", consumer, filter) })
    }

    async fn read_cursor(&mut self, name: &str) -> Result<String> {
        self.begin().await?;
        let cursor = self.session()?.run(&READ_CURSOR, &[Text(name)]).await?;
        self.commit().await.map(|()| cursor)
    }
}

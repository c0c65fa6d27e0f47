//! The inbox's calls for blocking drivers.

use std::marker::PhantomData;
use std::ops::DerefMut;

use async_trait::async_trait;
use send_wrapper::SendWrapper;

use super::worker::{Done, HAS_BEGUN, Running, Worker};
use crate::adapter::{Control, Pool, Transaction};
use crate::blocking::{Blocking, block_on};
use crate::session::Session;
use crate::statements::Names;
use crate::{BoxError, Inbox, Outcome, Received, Result};

impl<P> Inbox<P> {
    /// The same as [`handle_once`](Self::handle_once), for a blocking driver.
    pub fn handle_once_blocking<D, E>(
        &self,
        event: &Received,
        handler: impl FnMut(&mut P::Connection, &Received) -> Result<(), E>,
    ) -> Result<bool>
    where
        P: Pool,
        for<'c> &'c mut P::Connection: Transaction<D>,
        E: Into<BoxError>,
    {
        Ok(self.handle_with_outcome_blocking::<D, E>(event, handler)? == Outcome::Handled)
    }

    /// The same as [`handle_with_outcome`](Self::handle_with_outcome), for a blocking driver.
    pub fn handle_with_outcome_blocking<D, E>(
        &self,
        event: &Received,
        handler: impl FnMut(&mut P::Connection, &Received) -> Result<(), E>,
    ) -> Result<Outcome>
    where
        P: Pool,
        for<'c> &'c mut P::Connection: Transaction<D>,
        E: Into<BoxError>,
    {
        block_on(self.options.deliver(BlockingWorker::start(&self.pool, handler), event))
    }

    /// The same as [`read_feed`](Self::read_feed), for a blocking driver. It runs until an error.
    #[cfg(feature = "feed")]
    pub fn read_feed_blocking<D, E>(
        &self,
        feed: &crate::Feed<reqwest::blocking::Client>,
        handler: impl FnMut(&mut P::Connection, &Received) -> Result<(), E>,
    ) -> Result<std::convert::Infallible>
    where
        P: Pool,
        for<'c> &'c mut P::Connection: Transaction<D>,
        E: Into<BoxError>,
    {
        let worker = BlockingWorker::start(&self.pool, handler);
        let mut delivery = super::Delivery::new(worker, &self.options)?;
        block_on(delivery.read(crate::feed::Reader::new(feed)?))
    }
}

type Connection<'p, C> = Box<dyn DerefMut<Target = C> + 'p>;
type BlockingHandler<'p, C> = Box<dyn FnMut(&mut C, &Received) -> Done + 'p>;

struct BlockingWorker<'p, P: Pool, D> {
    pool: &'p P,
    connection: Option<Connection<'p, P::Connection>>,
    handler: BlockingHandler<'p, P::Connection>,
    control: fn(&mut P::Connection, Control) -> Done,
    driver: PhantomData<D>,
}

impl<'p, P: Pool, D> BlockingWorker<'p, P, D> {
    fn start<E: Into<BoxError>>(
        pool: &'p P,
        mut handler: impl FnMut(&mut P::Connection, &Received) -> Result<(), E> + 'p,
    ) -> Box<dyn Worker + 'p>
    where
        D: 'p,
        for<'c> &'c mut P::Connection: Transaction<D>,
    {
        Box::new(SendWrapper::new(Self {
            pool,
            connection: None,
            handler: Box::new(move |tx, event| handler(tx, event).map_err(Into::into)),
            control: |mut connection, control| connection.control(control),
            driver: PhantomData,
        }))
    }

    fn abandon(&mut self) {
        if let Some(mut connection) = self.connection.take() {
            let _ = (self.control)(&mut **connection, Control::Rollback);
        }
    }
}

impl<P: Pool, D> Drop for BlockingWorker<'_, P, D> {
    fn drop(&mut self) {
        self.abandon();
    }
}

#[async_trait]
impl<'p, P: Pool, D: 'p> Worker for SendWrapper<BlockingWorker<'p, P, D>>
where
    for<'c> &'c mut P::Connection: Transaction<D>,
{
    async fn begin(&mut self) -> Done {
        let mut connection = self.pool.check_out()?;
        (self.control)(&mut *connection, Control::Begin)?;
        self.connection = Some(Box::new(connection));
        Ok(())
    }

    async fn commit(&mut self) -> Done {
        // After a failed commit, SQLite's transaction is still open, and must be rolled back.
        (self.control)(&mut ***self.connection.as_mut().expect(HAS_BEGUN), Control::Commit)?;
        self.connection = None;
        Ok(())
    }

    async fn roll_back(&mut self) {
        self.abandon();
    }

    fn session<'a>(&'a mut self, names: &'a Names) -> Result<Session<'a>> {
        let connection = &mut ***self.connection.as_mut().expect(HAS_BEGUN);
        Session::new::<D>(Box::new(Blocking::new(connection)), names)
    }

    fn handle<'a>(&'a mut self, event: &'a Received) -> Running<'a> {
        let BlockingWorker { connection, handler, .. } = &mut **self;
        Box::pin(std::future::ready(handler(&mut ***connection.as_mut().expect(HAS_BEGUN), event)))
    }

    fn find_pool_size(&self) -> Option<usize> {
        self.pool.find_pool_size()
    }

    fn find_pool_address(&self) -> Option<usize> {
        None
    }
}

//! The runner's own connection to RabbitMQ, which is opened again after a restart.

use anyhow::Result;
use postrider_servers::fixtures::block_on_within;
use postrider_servers::fixtures::rabbitmq::Client;
use postrider_servers::rabbitmq::RabbitMq;

use crate::broker::server::PATIENCE;

/// Runs `work` on the open connection, or on a new one if that has ended.
pub(super) fn ask<T>(
    server: &RabbitMq,
    open: &mut Option<Client>,
    work: impl AsyncFnOnce(&Client) -> postrider_servers::Result<T>,
) -> Result<T> {
    block_on_within(PATIENCE, async {
        let client = match open.take().filter(|client| client.channel.status().connected()) {
            Some(client) => client,
            None => Client::connect(&server.url()).await?,
        };
        Ok(work(open.insert(client)).await?)
    })
}

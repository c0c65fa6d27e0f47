//! The shared sink suite.
//!
//! Invariant: what was delivered is read from the server's stream.

use std::sync::Arc;

use async_trait::async_trait;
use postrider_conformance::sink::{ReceivedMessage, ReceiverFault, SinkHarness};
use postrider_core::{EventId, Secret, Sink};
use postrider_servers::fault_proxy::FaultProxy;
use postrider_servers::fixtures::redis::create_stream;
use postrider_servers::redis::Redis as Server;
use postrider_sink_redis::{Redis, RedisConfig, Unroutable};
use redis::aio::MultiplexedConnection;

use crate::proxy::{Plan, start_proxy};
use crate::{STREAM, config, connect_admin, read_stored, sink, start_server};

const PASSWORD: &str = "s3cret-p4ss";

struct Harness {
    admin: MultiplexedConnection,
    proxy: FaultProxy<Plan>,
    config: RedisConfig,
    sink: Arc<Redis>,
    _server: Server,
}

#[async_trait]
impl SinkHarness for Harness {
    async fn fresh() -> Self {
        let server = start_server(&format!("requirepass {PASSWORD}")).await;
        let url = server.url().replace("//", &format!("//:{PASSWORD}@"));
        let admin = connect_admin(&url).await;
        create_stream(&admin, STREAM).await.expect("a stream");
        let proxy = start_proxy(&server);
        let config = config(proxy.url())
            .password(Secret::new(PASSWORD))
            // So that an event whose stream the proxy changes is refused for good.
            .stream(STREAM)
            .create_streams(false)
            .unroutable(Unroutable::Park);
        let sink = sink(&config);
        Self { admin, proxy, config, sink, _server: server }
    }

    fn sink(&self) -> Arc<dyn Sink> {
        self.sink.clone()
    }

    async fn delivered(&self) -> Vec<ReceivedMessage> {
        read_stored(&self.admin).await
    }

    /// A server that is out of memory names no wait.
    fn can(&self, fault: ReceiverFault) -> bool {
        !matches!(fault, ReceiverFault::Throttling { .. })
    }

    async fn fail_next(&self, times: u32, fault: ReceiverFault) {
        self.proxy.plan().faults.next = Some((times, fault));
    }

    async fn fail_event(&self, id: EventId, fault: ReceiverFault) {
        self.proxy.plan().faults.poisoned.insert(id, fault);
    }

    fn can_hold(&self) -> bool {
        true
    }

    async fn hold(&self) {
        self.proxy.hold();
    }

    async fn release(&self) {
        self.proxy.release();
    }

    async fn is_waiting(&self) -> bool {
        self.proxy.is_holding()
    }

    fn secrets(&self) -> Vec<String> {
        vec![PASSWORD.into()]
    }

    fn printed(&self) -> String {
        format!("{:?} {:?}", self.sink, self.config)
    }
}

postrider_conformance::sink_suite!(Harness);

//! The shared sink suite, against an old and a new server.
//!
//! Invariant: what was delivered is read from the server's stream.

use std::sync::Arc;

use async_nats::jetstream;
use async_trait::async_trait;
use postrider_conformance::sink::{ReceivedMessage, ReceiverFault, SinkHarness};
use postrider_core::{EventId, Secret, Sink};
use postrider_servers::fault_proxy::FaultProxy;
use postrider_servers::nats::{Nats as Server, Version};
use postrider_sink_nats::{Nats, NatsConfig};

use crate::proxy::Plan;
use crate::{STREAM, config, create_stream, read_stored, sink, start_server_with};

const SETTINGS: &str = "max_payload: 8MB\nauthorization { token: s3cret-t0ken }";

struct Harness {
    context: jetstream::Context,
    proxy: FaultProxy<Plan>,
    config: NatsConfig,
    sink: Arc<Nats>,
    _server: Server,
}

impl Harness {
    async fn start_on(version: Version) -> Self {
        let server = start_server_with(version, SETTINGS).await;
        let login = async_nats::ConnectOptions::with_token("s3cret-t0ken".into());
        let context = create_stream(&server.url(), login).await;
        let proxy = FaultProxy::<Plan>::start(server.address()).expect("a proxy");
        let config = config(proxy.url()).token(Secret::new("s3cret-t0ken")).stream(STREAM);
        let sink = sink(&config);
        Self { context, proxy, config, sink, _server: server }
    }
}

macro_rules! harness {
    ($name:ident, $version:expr) => {
        struct $name(Harness);

        #[async_trait]
        impl SinkHarness for $name {
            async fn fresh() -> Self {
                Self(Harness::start_on($version).await)
            }
            fn sink(&self) -> Arc<dyn Sink> {
                self.0.sink.clone()
            }
            async fn delivered(&self) -> Vec<ReceivedMessage> {
                read_stored(&self.0.context).await
            }
            /// A stream that is full names no wait.
            fn can(&self, fault: ReceiverFault) -> bool {
                !matches!(fault, ReceiverFault::Throttling { .. })
            }
            async fn fail_next(&self, times: u32, fault: ReceiverFault) {
                self.0.proxy.plan().faults.next = Some((times, fault));
            }
            async fn fail_event(&self, id: EventId, fault: ReceiverFault) {
                self.0.proxy.plan().faults.poisoned.insert(id, fault);
            }
            fn can_hold(&self) -> bool {
                true
            }
            async fn hold(&self) {
                self.0.proxy.hold();
            }
            async fn release(&self) {
                self.0.proxy.release();
            }
            async fn is_waiting(&self) -> bool {
                self.0.proxy.is_holding()
            }
            fn secrets(&self) -> Vec<String> {
                vec!["s3cret-t0ken".into()]
            }
            fn printed(&self) -> String {
                format!("{:?} {:?}", self.0.sink, self.0.config)
            }
        }
    };
}

mod old {
    use super::*;
    harness!(OldServer, Version::Old);
    postrider_conformance::sink_suite!(OldServer);
}

mod new {
    use super::*;
    harness!(NewServer, Version::New);
    postrider_conformance::sink_suite!(NewServer);
}

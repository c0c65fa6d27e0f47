//! The sink against a server that misbehaves on the wire.
//!
//! Invariant: no attack ends the process, passes for a confirmation, or gets past TLS.

use postrider_conformance::sink::is_confirmed_within;
use postrider_core::Secret;
use postrider_servers::hostile::{Protocol, run_suite};
use postrider_sink_servicebus::ServiceBusConfig;

#[tokio::test]
async fn a_hostile_server_gets_no_event_confirmed() {
    run_suite(Protocol::Amqp10, async |case| {
        let text = format!(
            "Endpoint=sb://127.0.0.1:{};SharedAccessKeyName=a;SharedAccessKey=a;EntityPath=a;\
             UseDevelopmentEmulator={}",
            case.peer.port(),
            case.choose(true, false)
        );
        let sink = crate::sink(&ServiceBusConfig::new().connection_string(Secret::new(text)));
        assert!(!is_confirmed_within(&sink, case.timeout).await);
    })
    .await;
}

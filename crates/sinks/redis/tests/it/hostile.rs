//! The sink against a server that misbehaves on the wire.
//!
//! Invariant: no attack ends the process, passes for a confirmation, or gets past TLS.

use postrider_conformance::sink::is_confirmed_within;
use postrider_core::Secret;
use postrider_servers::hostile::{Protocol, run_suite};
use postrider_sink_redis::{Redis, RedisConfig};

#[tokio::test]
async fn a_hostile_server_gets_no_event_confirmed() {
    run_suite(Protocol::Resp, async |case| {
        let url = Secret::new(case.format_url("redis", "rediss"));
        let sink = Redis::new(&RedisConfig::new(url)).unwrap();
        assert!(!is_confirmed_within(&sink, case.timeout).await);
    })
    .await;
}

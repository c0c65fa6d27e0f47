//! A hostile server meets the limits of the Redis sink.
//!
//! Invariant: the error names the limit, so a timeout cannot pass for a refusal.

use std::time::Duration;

use postrider_core::ErrorKind;
use postrider_servers::hostile::{Attack, Peer, Protocol, Script};

use crate::{config, fail, one, sink};

const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_breaks_a_limit_is_refused_with_the_reason() {
    let play = |attack, variant| Protocol::Resp.scripts(attack).remove(variant);
    let open = || Script::new().receive();
    for (script, reason) in [
        (play(Attack::EndlessFrame, 0), "a reply of more than 1 MiB"),
        (play(Attack::EndlessFrame, 1), "a reply of more than 1 MiB"),
        (play(Attack::EndlessFrame, 2), "before the login"),
        (play(Attack::DeepNesting, 0), "more than 8 levels"),
        (play(Attack::EndlessFrameAfterLogin, 0), "a reply of more than 1 MiB"),
        (play(Attack::EndlessFrameAfterLogin, 2), "far more data"),
        (play(Attack::FloodAfterLogin, 0), "a push message"),
        (open().send("%500000\r\n"), "a reply of more than 1 MiB"),
        // The library reads this length as the largest number.
        (open().send("=-1\r\n"), "not a Redis reply"),
    ] {
        let peer = Peer::start_with_script(script).unwrap();
        let config = config(format!("redis://127.0.0.1:{}", peer.port()));
        let sink = sink(&config.timeout(TIMEOUT).connect_timeout(TIMEOUT));
        let error = fail(&sink, &one("a", 1)).await;
        assert!(error.chain().contains(reason), "{reason}: {}", error.chain());
        assert_eq!(error.kind(), ErrorKind::Transient);
    }
}

//! The store against a server that misbehaves on the wire.
//!
//! Invariant: the store ends a flood by a limit on bytes or values, not by its timeout.

use std::time::Duration;

use postrider_servers::hostile::{Attack, Peer, Protocol, run_suite};
use postrider_store_sqlserver::{SchemaOnOpen, SqlServerConfig, SqlServerStore};

#[tokio::test]
async fn a_hostile_server_is_disconnected() {
    run_suite(Protocol::Tds, async |case| {
        let is_slow = case.attack == Attack::SlowDrip;
        let timeout = if is_slow { case.timeout } else { Duration::from_secs(120) };
        let port = case.peer.port();
        let mode = case.choose("DANGER_PLAINTEXT", "true");
        let url = format!("Server=127.0.0.1,{port};User ID=a;Password=b;Database=a;Encrypt={mode}");
        let config = SqlServerConfig::new(url).on_open(SchemaOnOpen::Require);
        let config = config.connect_timeout(timeout).statement_timeout(timeout);
        let error = SqlServerStore::open(config).await.map(drop).expect_err("it is no database");
        let reason = match case.attack {
            Attack::EndlessFrame | Attack::PreLoginFlood => "before the login was complete",
            Attack::EndlessFrameAfterLogin | Attack::FloodAfterLogin => "the server sent",
            Attack::WrongCertificate => "certificate",
            _ => return,
        };
        assert!(error.chain().contains(reason), "{}", error.chain());
        case.peer.assert_bounded();
    })
    .await;
}

/// Shows that the case with the wrong certificate can fail.
#[tokio::test]
async fn the_peer_notices_a_client_that_trusts_any_certificate() {
    let peer = Peer::start(Protocol::Tds, Attack::WrongCertificate).unwrap();
    let login = "User ID=a;Password=b;Database=a;TrustServerCertificate=true";
    let url = format!("Server=127.0.0.1,{};{login}", peer.port());
    let mut open = SqlServerStore::open(SqlServerConfig::new(url));
    while !peer.is_trusted() {
        let opened = tokio::time::timeout(Duration::from_millis(10), &mut open).await;
        opened.map(|opened| opened.map(drop)).expect_err("the peer never answers the login");
    }
}

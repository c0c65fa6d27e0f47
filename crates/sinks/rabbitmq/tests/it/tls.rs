//! TLS with certificates on both sides, and logging in with the client certificate.
//!
//! Invariant: the sink does not connect to a server whose certificate has an unknown authority.

use postrider_core::{ErrorKind, Secret};
use postrider_servers::rabbitmq::Tls;

use crate::{Broker, confirm, fail, one, sink, start_server};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn certificates_are_verified_on_both_sides_and_may_be_the_login() {
    let server = start_server("", Tls::Mutual).await;
    let broker = Broker::create_on(server.url(), &[]).await;
    broker.bind("orders").await;
    let (certificate, key) = server.certificate();
    let mut proven = broker.config();
    proven.servers = vec![Secret::new(server.tls_url())];
    proven.tls.ca_file = Some(server.authority());
    proven.tls.client_certificate_file = Some(certificate);
    proven.tls.client_key_file = Some(key);
    let by_certificate = proven.clone().external(true);
    let by_password = proven.clone().user("localhost").password(Secret::new("p4ss"));
    for (n, good) in [&by_certificate, &by_password].into_iter().enumerate() {
        confirm(&sink(good), &one("a", n as u64)).await;
    }
    // Without external, the certificate logs nobody in: the guest is unknown here.
    let error = fail(&sink(&proven), &one("a", 3)).await;
    assert!(error.chain().contains("login is refused"), "{}", error.chain());
    let mut unproven = by_password.clone();
    unproven.tls.client_certificate_file = None;
    unproven.tls.client_key_file = None;
    assert_eq!(fail(&sink(&unproven), &one("a", 4)).await.kind(), ErrorKind::Transient);
    let mut unknown = by_certificate;
    unknown.tls.ca_file = None;
    let error = fail(&sink(&unknown), &one("a", 5)).await;
    assert_eq!(error.kind(), ErrorKind::Transient);
    assert!(error.chain().contains("certificate"), "{}", error.chain());
    assert_eq!(broker.read_stored().await.len(), 2);
}

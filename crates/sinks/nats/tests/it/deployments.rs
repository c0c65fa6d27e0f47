//! Servers that expect TLS first, clusters, and leaf nodes.
//!
//! Invariant: an outage of a part parks nothing.

use std::time::Duration;

use async_nats::{ConnectOptions, jetstream};
use postrider_core::{ErrorKind, Outcome, Record, Sink, codes};
use postrider_servers::nats::{Nats as Server, Tls, Version};
use postrider_servers::wait::Wait;
use postrider_sink_nats::{Nats, NatsConfig, Unroutable};

use crate::{
    STREAM, catch_all_stream, config, confirm, connect_admin, create_stream, fail, one, publish,
    read_stored, sink, start_server_with,
};

/// Starts a server whose certificate others can use, and returns their `tls` settings.
fn start_issuer() -> (Server, String) {
    let issuer = Server::start_with(Version::New, "", Tls::On).expect("a server");
    let (certificate, key) = issuer.certificate();
    (issuer, format!("cert_file: {certificate:?}, key_file: {key:?}"))
}

fn format_tls_url(server: &Server) -> String {
    format!("tls://localhost:{}", server.address().port())
}

fn configure_tls(server: &Server, issuer: &Server) -> NatsConfig {
    let mut config = config(format_tls_url(server));
    config.tls.ca_file = Some(issuer.authority());
    config
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_expects_tls_first_is_reached_and_verified() {
    let (issuer, files) = start_issuer();
    let settings = format!("tls {{ {files}, handshake_first: true }}");
    let server = start_server_with(Version::New, &settings).await;
    let admin = ConnectOptions::new().add_root_certificates(issuer.authority()).tls_first();
    let context = create_stream(&format_tls_url(&server), admin).await;
    for is_set in [true, false] {
        confirm(&sink(&configure_tls(&server, &issuer).tls_first(is_set)), &one("a", 1)).await;
        let untrusted = sink(&config(format_tls_url(&server)).tls_first(is_set));
        assert_eq!(fail(&untrusted, &one("a", 2)).await.code(), Some(codes::TLS_TRUST));
    }
    assert_eq!(read_stored(&context).await.len(), 2);
    let plain = config(server.url()).connect_timeout(Duration::from_secs(60));
    let error = fail(&sink(&plain), &one("a", 3)).await.chain();
    assert!(error.contains("handshake_first"), "{error}");
    assert!(Nats::new(&plain.tls_first(true)).expect_err("no TLS").chain().contains("tls://"));
}

pub(crate) fn find_ports<const N: usize>() -> [u16; N] {
    [(); N].map(|()| postrider_servers::reserve_port().expect("a free port"))
}

pub(crate) async fn wait_until(what: &str, is_done: impl AsyncFn() -> bool) {
    let wait = Wait::new(what, Duration::from_secs(90)).every(Duration::from_millis(50));
    while !is_done().await {
        wait.pause_async().await.expect("in time");
    }
}

/// Retries as a relay does, and fails where that would park the event.
async fn deliver(sink: &Nats, record: Record) {
    let is_stored = async || match &publish(sink, std::slice::from_ref(&record)).await[0] {
        Outcome::Failed(error) => {
            assert_ne!(error.kind(), ErrorKind::Permanent, "{}", error.chain());
            false
        }
        outcome => matches!(outcome, Outcome::Confirmed | Outcome::Duplicate),
    };
    wait_until("the event is stored", is_stored).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_announced_server_takes_over_from_one_that_shuts_down() {
    let (issuer, files) = start_issuer();
    let ports = find_ports::<3>();
    let routes = ports.map(|port| format!("nats://127.0.0.1:{port}"));
    let start = |port| {
        let settings = format!(
            "server_name: n{port}\ntls {{ {files} }}\n\
             lame_duck_grace_period: '9m'\nlame_duck_duration: '10m'\n\
             cluster {{ name: test, listen: '127.0.0.1:{port}', routes: {routes:?} }}"
        );
        Server::start(Version::New, &settings).expect("a server")
    };
    let mut first = start(ports[0]);
    let config = configure_tls(&first, &issuer);
    // It connects before the others exist, so only a later INFO can name them.
    let early = sink(&config);
    fail(&early, &one("a", 0)).await;
    let others = [ports[1], ports[2]].map(start);
    let admin = ConnectOptions::new().add_root_certificates(issuer.authority());
    let admin = admin.connect(format_tls_url(&others[0])).await.expect("connected");
    let context = jetstream::new(admin);
    let stream = jetstream::stream::Config { num_replicas: 3, ..catch_all_stream() };
    wait_until("a stream", async || context.create_stream(stream.clone()).await.is_ok()).await;
    let late = sink(&config);
    let fixed = sink(&config.ignore_announced(true));
    for sink in [&early, &late, &fixed] {
        deliver(sink, one("a", 1)).await;
    }
    first.announce_shutdown();
    let has_left =
        async || fixed.check().await.is_err_and(|error| error.code() == Some(codes::NET_CONNECT));
    wait_until("the sink leaves before the server closes", has_left).await;
    deliver(&early, one("a", 2)).await;
    first.kill().expect("killed");
    deliver(&late, one("a", 3)).await;
    assert_eq!(read_stored(&context).await.len(), 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outage_of_a_leaf_nodes_hub_parks_nothing() {
    let start = |domain: &str, link: String| {
        let jetstream = format!("jetstream {{ store_dir: store, domain: {domain} }}");
        let settings = format!("{jetstream}\nleafnodes {{ {link} }}");
        Server::start(Version::New, &settings).expect("a server")
    };
    let [port] = find_ports();
    let mut hub = start("hub", format!("listen: '127.0.0.1:{port}'"));
    let leaf = start("leaf", format!("remotes: [{{ url: 'nats://127.0.0.1:{port}' }}]"));
    create_stream(&hub.url(), ConnectOptions::new()).await;
    let base = config(leaf.url()).unroutable(Unroutable::Park);
    let by_stream = sink(&base.clone().stream(STREAM));
    let by_domain = sink(&base.clone().domain("hub"));
    deliver(&by_stream, one("a", 1)).await;
    let error = by_stream.check().await.expect_err("it is at the hub").chain();
    assert!(error.contains("domain leaf") && error.contains("`domain`"), "{error}");
    let notices = sink(&base).examine().await.expect("JetStream answers");
    assert_eq!(notices[0].code, Some(postrider_sink_nats::codes::NATS_DOMAIN));
    let astray = sink(&base.stream(STREAM).domain("hub").subject("astray"));
    wait_until("the hub answers", async || astray.check().await.is_ok()).await;
    assert_eq!(fail(&astray, &one("a", 2)).await.kind(), ErrorKind::Permanent);

    hub.stop().expect("stopped");
    for sink in [&by_stream, &by_domain] {
        let has_no_responder = async || {
            let error = fail(sink, &one("a", 3)).await;
            assert_ne!(error.kind(), ErrorKind::Permanent, "{}", error.chain());
            error.code() == Some(codes::SINK_DESTINATION)
        };
        wait_until("the leaf node notices", has_no_responder).await;
    }
    hub.start_again().expect("started");
    deliver(&by_domain, one("a", 4)).await;
    assert_eq!(read_stored(&connect_admin(&hub.url()).await).await.len(), 2);
}

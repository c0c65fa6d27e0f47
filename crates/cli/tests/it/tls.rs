//! The TLS rules of `docs/operations/security.md`, through the binary and real handshakes.
//!
//! `SSL_CERT_FILE` stands in for the system's authorities, and `0.0.0.0` for another host: it is
//! not loopback, yet a connection to it arrives here.
//! Invariant: every adapter goes through the same cases with the same keys.

use std::io::Read;
use std::process::Command;

use crate::harness::{Home, RunningProcess, eventually};
use crate::tls_listener::Handshake::{Anonymous, Refused, WithCertificate};
use crate::tls_listener::{Listener, Preamble, make_certificates};

const HERE: &str = "127.0.0.1";
const CA_FILE: &str = "ca_file = 'private-ca.pem'";
const BOTH: &str = "ca_file = 'private-ca.pem'\nsystem_roots = true";
const CLIENT: &str = "client_certificate_file = 'private.pem'\nclient_key_file = 'private.key'";
const CLIENT_V1: &str = "client_certificate_file = 'v1.pem'\nclient_key_file = 'v1.key'";
/// The first byte of a TLS handshake.
const TLS_RECORD: u8 = 0x16;

/// A configuration that ends in the adapter's section, and the folder to run it in.
struct Adapter {
    home: Home,
    config: String,
    preamble: Preamble,
    other_host: &'static str,
}

impl Adapter {
    fn sink(kind: &str, keys: &str, preamble: Preamble) -> Self {
        let source = "[source]\nkind = 'sqlite'\nurl = 'app.db'";
        Self::new(format!("{source}\n[[sink]]\nname = 'out'\nkind = '{kind}'\n{keys}"), preamble)
    }

    fn source(kind: &str, keys: &str, preamble: Preamble) -> Self {
        let sink = "[[sink]]\nname = 'out'\nkind = 'jsonl'\npath = 'out.jsonl'\nfrom = 'oldest'";
        Self::new(format!("{sink}\n[source]\nkind = '{kind}'\n{keys}"), preamble)
    }

    fn new(config: String, preamble: Preamble) -> Self {
        let home = Home::with_outbox();
        home.append(&[("a", "Placed")]);
        make_certificates(&home);
        Self { home, config, preamble, other_host: "0.0.0.0" }
    }

    /// Starts a relay. `address` is the adapter's address key, with `HOST` and `PORT` in it.
    fn start(&self, address: &str, host: &str, keys: &str) -> (Listener, RunningProcess) {
        let listener = self.configure(address, host, keys);
        (listener, RunningProcess::spawn(self.command("run", host)))
    }

    /// Writes the configuration, and returns the server that it names.
    fn configure(&self, address: &str, host: &str, keys: &str) -> Listener {
        let listener = Listener::bind(self.preamble);
        let port = listener.port().to_string();
        // A copy for each relay, so that none waits for the leases of the one before.
        let database = format!("{}.db", uuid::Uuid::new_v4());
        std::fs::copy(self.home.path("app.db"), self.home.path(&database)).expect("copied");
        let config = self.config.replace("app.db", &database);
        let address = address.replace("HOST", host).replace("PORT", &port);
        let admin = "[admin]\nlisten = '127.0.0.1:0'";
        self.home.write("postrider.toml", format!("{admin}\n{config}\n{address}\n{keys}\n"));
        listener
    }

    fn command(&self, name: &str, host: &str) -> Command {
        let mut command = self.home.command(&[name]);
        command.env("SSL_CERT_FILE", self.home.path("system-ca.pem")).env_remove("SSL_CERT_DIR");
        command.env("AZURE_COSMOS_EMULATOR_HOST", host);
        command
    }

    /// Expects that the relay and the doctor name an untrusted certificate and advise `way`, and
    /// that this way works. It is a setting for the certificate's file, or a variable.
    #[cfg(feature = "full")]
    fn check_advice(&self, address: &str, way: &str) {
        let has_advice = |line: &str| line.contains("certificate") && line.contains(way);
        for (server, file) in [("private", "private-ca"), ("own", "own"), ("own-leaf", "own-leaf")]
        {
            let listener = self.configure(address, HERE, "");
            listener.serve(&self.home, server, || {
                let line = RunningProcess::spawn(self.command("run", HERE)).wait_for_line(way);
                assert!(has_advice(&line), "{server}: {line}");
                if server == "own" {
                    let report = self.command("doctor", HERE).output().expect("started").stdout;
                    let report = String::from_utf8_lossy(&report);
                    let is_misled = report.contains("firewall");
                    assert!(has_advice(&report) && !is_misled, "{}\n{report}", self.config);
                }
            });
            let mut command = self.command("run", HERE);
            let keys = match way.split_once('=') {
                Some((variable, value)) => {
                    command.env(variable, value);
                    String::new()
                }
                None => format!("{way} = '{file}.pem'"),
            };
            let listener = self.configure(address, HERE, &keys);
            let _relay = RunningProcess::spawn(command);
            // The first request to Cosmos DB is not the SDK's, so it ignores the variable.
            let attempts = if keys.is_empty() { 2 } else { 1 };
            let last = (0..attempts).map(|_| listener.run_handshake(&self.home, server));
            assert_eq!(Vec::from_iter(last).pop(), Some(Anonymous), "{server}: {}", self.config);
        }
    }

    fn check_trust(&self, address: &str) {
        for (keys, server, expected) in [
            ("", "system", Anonymous),
            ("", "private", Refused),
            (CA_FILE, "private", Anonymous),
            (CA_FILE, "system", Refused),
            (CA_FILE, "misnamed", Refused),
            (BOTH, "private", Anonymous),
            (BOTH, "system", Anonymous),
            ("allow_plain = true", "private", Refused),
            (CLIENT, "system", WithCertificate),
        ] {
            let (listener, _relay) = self.start(address, "127.0.0.1", keys);
            assert_eq!(listener.run_handshake(&self.home, server), expected, "{server}: {keys}");
        }
    }

    fn check_plain_text(&self, address: &str) {
        let (listener, relay) = self.start(address, self.other_host, "");
        relay.wait_for_line("or set allow_plain = true");
        assert_ne!(relay.wait_for_exit(), Some(0));
        assert!(!listener.has_caller());
        for (host, keys) in [("127.0.0.1", ""), (self.other_host, "allow_plain = true")] {
            let (listener, _relay) = self.start(address, host, keys);
            assert_ne!(listener.accept().1, TLS_RECORD, "{host}");
        }
    }

    fn check_all(&self, encrypted: &str, plain: &str) {
        self.check_trust(encrypted);
        self.check_plain_text(plain);
        let (listener, _relay) = self.start(encrypted, "127.0.0.1", CLIENT_V1);
        assert_eq!(listener.run_handshake(&self.home, "system"), WithCertificate);
    }
}

#[test]
#[ignore = "needs: tools"]
fn webhook_follows_the_tls_rules() {
    Adapter::sink("webhook", "unsigned = true\nallow_private = true", Preamble::None)
        .check_all("url = 'https://HOST:PORT/'", "url = 'http://HOST:PORT/'");
}

#[test]
#[ignore = "needs: tools"]
fn servicebus_follows_the_tls_rules() {
    let text = "Endpoint=sb://HOST:PORT;SharedAccessKeyName=a;SharedAccessKey=SAS_KEY_VALUE";
    Adapter::sink("servicebus", "entity = 'q'", Preamble::None).check_all(
        &format!("connection_string = '{text}'"),
        &format!("connection_string = '{text};UseDevelopmentEmulator=true'"),
    );
}

#[cfg(feature = "sqs")]
#[test]
#[ignore = "needs: aws"]
fn sqs_follows_the_tls_rules() {
    Adapter::sink("sqs", postrider_servers::aws::LOGIN, Preamble::None)
        .check_trust("queue_url = 'https://HOST:PORT/1/q.fifo'");
}

#[test]
#[ignore = "needs: tools"]
fn nats_follows_the_tls_rules() {
    Adapter::sink("nats", "", Preamble::Nats)
        .check_all("servers = ['tls://HOST:PORT']", "servers = ['nats://HOST:PORT']");
}

#[test]
#[ignore = "needs: tools"]
fn rabbitmq_follows_the_tls_rules() {
    Adapter::sink("rabbitmq", "exchange = 'e'", Preamble::None)
        .check_all("servers = ['amqps://HOST:PORT']", "servers = ['amqp://HOST:PORT']");
}

#[test]
#[ignore = "needs: tools"]
fn rabbitmq_stream_follows_the_tls_rules() {
    Adapter::sink("rabbitmq-stream", "stream = 's'\nproducer = 'p'", Preamble::None).check_all(
        "servers = ['rabbitmq-stream+tls://HOST:PORT']",
        "servers = ['rabbitmq-stream://HOST:PORT']",
    );
}

#[test]
#[ignore = "needs: tools"]
fn redis_follows_the_tls_rules() {
    // The client library refuses `0.0.0.0`. This is its short form.
    let redis = Adapter { other_host: "0", ..Adapter::sink("redis", "", Preamble::None) };
    redis.check_all("url = 'rediss://HOST:PORT'", "url = 'redis://HOST:PORT'");
}

#[cfg(feature = "kafka")]
#[test]
#[ignore = "needs: tools"]
fn kafka_follows_the_tls_rules() {
    Adapter::sink("kafka", "", Preamble::None)
        .check_all("brokers = 'HOST:PORT'\ntls = true", "brokers = 'HOST:PORT'\ntls = false");
}

fn check_postgres(kind: &str) {
    Adapter::source(kind, "", Preamble::Postgres).check_all(
        "url = 'postgres://u@HOST:PORT/d?sslmode=verify-full'",
        "url = 'postgres://u@HOST:PORT/d?sslmode=disable'",
    );
}

#[test]
#[ignore = "needs: tools"]
fn postgres_feed_follows_the_tls_rules() {
    check_postgres("postgres-feed");
}

#[test]
#[ignore = "needs: tools"]
fn postgres_wal_follows_the_tls_rules() {
    check_postgres("postgres-wal");
}

#[cfg(feature = "sqlserver")]
#[test]
#[ignore = "needs: tools"]
fn sqlserver_follows_the_tls_rules() {
    let url = |encrypt| format!("url = 'Server=HOST,PORT;User ID=u;Password=p;Encrypt={encrypt}'");
    let sqlserver = Adapter::source("sqlserver", "", Preamble::SqlServer);
    sqlserver.check_all(&url("true"), &url("false"));
    sqlserver.check_plain_text(&url("DANGER_PLAINTEXT"));
}

#[cfg(feature = "cosmos")]
#[test]
#[ignore = "needs: tools"]
fn cosmos_follows_the_plain_text_rule() {
    Adapter::source("cosmos", "key = 'a2V5'\ndatabase = 'd'\ncontainer = 'c'", Preamble::None)
        .check_plain_text("url = 'http://HOST:PORT/'");
}

#[test]
#[ignore = "needs: tools"]
fn unusable_files_are_named_by_their_key() {
    let webhook = Adapter::sink("webhook", "unsigned = true\nallow_private = true", Preamble::None);
    webhook.home.write("bad.pem", "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n");
    for (keys, says) in [
        ("ca_file = 'private.key'", "ca_file: cannot read a certificate"),
        ("ca_file = 'bad.pem'\nsystem_roots = true", "bad.pem has a malformed certificate"),
        (&CLIENT.replace("private.key", "v1.key"), "client_key_file: the key does not belong"),
        (&CLIENT_V1.replace("v1.key", "system.key"), "client_key_file: the key does not belong"),
        (&CLIENT.replace("private.key", "v1.pem"), "client_key_file: cannot read"),
    ] {
        let (_listener, relay) = webhook.start("url = 'https://HOST:PORT/'", "127.0.0.1", keys);
        relay.wait_for_line(says);
    }
}

const WEBHOOK: &str = "unsigned = true\nallow_private = true";

#[test]
#[ignore = "needs: tools"]
fn running_sinks_trust_a_rotated_ca_file() {
    let bus =
        "connection_string = 'Endpoint=sb://HOST:PORT;SharedAccessKeyName=a;SharedAccessKey=b'";
    for (kind, keys, address) in [
        ("webhook", WEBHOOK, "url = 'https://HOST:PORT/'"),
        ("servicebus", "entity = 'q'", bus),
        ("rabbitmq", "exchange = 'e'", "servers = ['amqps://HOST:PORT']"),
        (
            "rabbitmq-stream",
            "stream = 's'\nproducer = 'p'",
            "servers = ['rabbitmq-stream+tls://HOST:PORT']",
        ),
        #[cfg(feature = "kafka")]
        ("kafka", "tls = true", "brokers = 'HOST:PORT'"),
    ] {
        let sink = Adapter::sink(kind, keys, Preamble::None);
        let (listener, _relay) = sink.start(address, "127.0.0.1", CA_FILE);
        assert_eq!(listener.run_handshake(&sink.home, "system"), Refused, "{kind}");
        // A rename, so that the new authority is not among the system's any more.
        std::fs::rename(sink.home.path("system-ca.pem"), sink.home.path("private-ca.pem"))
            .expect("renamed");
        eventually(kind, || {
            (listener.run_handshake(&sink.home, "system") == Anonymous).then_some(())
        });
    }
}

#[test]
#[ignore = "needs: tools"]
fn running_sinks_send_a_rotated_secret() {
    let webhook = "url = 'http://HOST:PORT/'\nheaders = { authorization = 'file:secret' }";
    for (kind, keys, address, preamble) in [
        ("webhook", WEBHOOK, webhook, Preamble::None),
        ("redis", "password = 'file:secret'", "url = 'redis://HOST:PORT'", Preamble::None),
        ("nats", "token = 'file:secret'", "servers = ['nats://HOST:PORT']", Preamble::Nats),
    ] {
        let sink = Adapter::sink(kind, keys, preamble);
        sink.home.write("secret", "old-secret");
        let (listener, _relay) = sink.start(address, "127.0.0.1", "");
        let receive = |secret: &str| {
            let mut bytes = [0; 4_096];
            let count = listener.accept().0.read(&mut bytes).ok()?;
            String::from_utf8_lossy(&bytes[..count]).contains(secret).then_some(())
        };
        eventually(kind, || receive("old-secret"));
        sink.home.write("secret", "new-secret");
        eventually(kind, || receive("new-secret"));
    }
}

#[test]
#[ignore = "needs: tools"]
fn a_trusted_self_signed_certificate_excuses_no_other_flaw() {
    let webhook = Adapter::sink("webhook", WEBHOOK, Preamble::None);
    for (host, file, server, expected) in [
        (HERE, "own", "own", Anonymous),
        ("localhost", "own", "own", Refused),
        (HERE, "own", "own-leaf", Refused),
        (HERE, "own-leaf", "own", Refused),
    ] {
        let keys = format!("ca_file = '{file}.pem'");
        let (listener, _relay) = webhook.start("url = 'https://HOST:PORT/'", host, &keys);
        assert_eq!(listener.run_handshake(&webhook.home, server), expected, "{host} {keys}");
    }
}

/// Returns each adapter with TLS, its address, and the way to trust that address's certificate.
#[cfg(feature = "full")]
fn list_tls_users() -> Vec<(Adapter, &'static str, &'static str)> {
    const HTTPS: &str = "url = 'https://HOST:PORT/'";
    const POSTGRES: &str = "url = 'postgres://u@HOST:PORT/d?sslmode=verify-full'";
    const MYSQL: &str = "url = 'mysql://u@HOST:PORT/d?ssl-mode=VERIFY_IDENTITY'";
    const SQL_SERVER: &str = "url = 'Server=HOST,PORT;User ID=u;Password=p'";
    const BUS: &str =
        "connection_string = 'Endpoint=sb://HOST:PORT;SharedAccessKeyName=a;SharedAccessKey=b'";
    const STREAM: &str = "servers = ['rabbitmq-stream+tls://HOST:PORT']";
    const EMULATOR: &str = "AZURE_COSMOS_EMULATOR_SERVER_CERT_VALIDATION_DISABLED=true";
    let sink = |kind, keys: &str| Adapter::sink(kind, keys, Preamble::None);
    let postgres = |kind, keys| Adapter::source(kind, keys, Preamble::Postgres);
    let with_ca_file = [
        (postgres("postgres-feed", ""), POSTGRES),
        (postgres("postgres-wal", ""), POSTGRES),
        (postgres("postgres-changes", "table = [{ name = 'public.t' }]"), POSTGRES),
        (Adapter::source("mysql", "", Preamble::MySql), MYSQL),
        (Adapter::source("sqlserver", "", Preamble::SqlServer), SQL_SERVER),
        (sink("webhook", WEBHOOK), HTTPS),
        (sink("kafka", "tls = true"), "brokers = 'HOST:PORT'"),
        (Adapter::sink("nats", "", Preamble::Nats), "servers = ['tls://HOST:PORT']"),
        (sink("rabbitmq", "exchange = 'e'"), "servers = ['amqps://HOST:PORT']"),
        (sink("rabbitmq-stream", "stream = 's'\nproducer = 'p'"), STREAM),
        (sink("redis", ""), "url = 'rediss://HOST:PORT'"),
        (sink("sqs", postrider_servers::aws::LOGIN), "queue_url = 'https://HOST:PORT/1/q.fifo'"),
        (sink("servicebus", "entity = 'q'"), BUS),
    ];
    let cosmos = "key = 'a2V5'\ndatabase = 'd'\ncontainer = 'c'";
    let login = "url = 'redis://127.0.0.1:1'\nuser = 'u'\nclient_id = 'c'\nclient_secret = 's'";
    let oauth = format!("{login}\nauth = 'oauth'");
    let entra = format!("{login}\nauth = 'entra'\ncredential = 'client-secret'\ntenant_id = 't'");
    let others = [
        (Adapter::source("cosmos", cosmos, Preamble::None), HTTPS, EMULATOR),
        (sink("redis", &oauth), "token_url = 'https://HOST:PORT/'", "token_ca_file"),
        (sink("redis", &entra), "authority = 'https://HOST:PORT/'", "token_ca_file"),
    ];
    let with_ca_file = with_ca_file.map(|(adapter, address)| (adapter, address, "ca_file"));
    with_ca_file.into_iter().chain(others).collect()
}

#[cfg(feature = "full")]
#[test]
#[ignore = "needs: tools"]
fn every_adapter_names_an_untrusted_certificate_and_a_way_to_trust_it() {
    std::thread::scope(|scope| {
        for (adapter, address, way) in list_tls_users() {
            scope.spawn(move || adapter.check_advice(address, way));
        }
    });
}

//! What the doctor finds at brokers, and in certificates.
//!
//! Invariant: the doctor leaves no destination and no message behind.

use std::time::Duration;

use async_nats::jetstream::stream::{Config, DiscardPolicy, RetentionPolicy, StorageType};
use postrider_core::Clock;
use postrider_relay::SystemClock;
use postrider_servers::nats::{self, Nats};
use postrider_servers::redis::{Redis, Tls};

use super::installation::{Installation, SECRET, SQLITE, assert_says, extract_between};
use super::relays::describe_webhook;
use crate::harness::{Home, Receiver, eventually};

pub(super) fn start(sink: &str) -> Installation {
    let installation = Installation::new(Home::with_outbox());
    installation.configure(SQLITE, sink);
    installation.write_with_mode("password", SECRET, 0o600);
    installation
}

pub(super) fn run_at_redis(server: &Redis, line: &str) -> redis::Value {
    let client = redis::Client::open(server.url()).expect("an address");
    let words: Vec<_> = line.split(' ').collect();
    let mut connection = client.get_connection().expect("connected");
    redis::cmd(words[0]).arg(&words[1..]).query(&mut connection).expect(line)
}

#[test]
#[ignore = "needs: redis"]
fn causes_at_redis_are_named() {
    let server = Redis::start("").expect("a server");
    let sink = format!("kind = 'redis'\nurl = '{}'\nstream = 'events'", server.url());
    let installation = start(&sink);
    let run = |line: &str| run_at_redis(&server, line);
    installation.expect_healthy();
    assert_eq!(run("DBSIZE"), redis::Value::Int(0));
    for (setting, id) in [
        ("appendfsync everysec", "redis.fsync"),
        ("no-appendfsync-on-rewrite yes", "redis.rewrite"),
        ("maxmemory 1gb maxmemory-policy allkeys-lru", "redis.eviction"),
        ("appendonly no", "redis.persistence"),
    ] {
        run(&format!("CONFIG SET {setting}"));
        run(extract_between(&installation.expect(id), "CONFIG SET", ","));
        // An append-only file counts once the server has written it.
        installation.await_clean();
        installation.expect_healthy();
    }
    installation.configure(SQLITE, &format!("{sink}\nuser = 'relay'\npassword = 'file:password'"));
    let may_all = format!("ACL SETUSER relay on >{SECRET} ~* +@all");
    for (seed, id, words, undo) in [
        ("PING", "net.login", "allow that user to log in", may_all.as_str()),
        ("ACL SETUSER relay -evalsha -eval", "sink.rights", "the required rights", &may_all),
        ("SET events text", "redis.key-type", "delete it", "DEL events"),
    ] {
        run(seed);
        installation.expect_saying(id, words);
        run(undo);
        installation.expect_healthy();
    }
    installation.configure(SQLITE, &format!("{sink}\ncreate_streams = false"));
    installation.expect_saying("sink.destination", "create the destination");
    run("XADD events * a b");
    installation.expect_healthy();
    installation.configure(SQLITE, "kind = 'redis'\nurl = 'redis://127.0.0.1:1'");
    let report = installation.expect_all(&["net.connect"]);
    assert_eq!(report.get("redis.fsync", "result"), "not-made");
    assert_says(report.get("net.connect", "remedy"), "correct its host and port");
    installation.configure(SQLITE, &sink);
    installation.expect_healthy();

    let primary = format!("replicaof 127.0.0.1 {}", server.address().port());
    let replica = Redis::start(&primary).expect("a server");
    installation.configure(SQLITE, &sink.replace(&server.url(), &replica.url()));
    installation.expect_saying("redis.role", "use the address of the primary");
    installation.configure(SQLITE, &sink);
    installation.expect_healthy();
}

#[test]
#[ignore = "needs: nats"]
fn causes_at_nats_are_named() {
    let login = format!("authorization {{ user: relay, password: {SECRET} }}");
    let server = Nats::start(nats::Version::New, &login).expect("a server");
    let anonymous = format!("kind = 'nats'\nservers = ['{}']", server.url());
    let sink = format!("{anonymous}\nuser = 'relay'\npassword = 'file:password'");
    let installation = start(&anonymous);
    installation.expect_saying("net.login", "correct the user and password");
    installation.configure(SQLITE, &sink);
    assert_eq!(installation.expect_clean().get("nats.storage", "result"), "not-made");
    installation.configure(SQLITE, &format!("{sink}\nstream = 'EVENTS'"));
    installation.expect_saying("sink.destination", "create the destination");

    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let options = async_nats::ConnectOptions::with_user_and_password("relay".into(), SECRET.into());
    let context = runtime.block_on(async {
        let mut context =
            async_nats::jetstream::new(options.connect(server.url()).await.expect("connected"));
        context.set_timeout(crate::harness::DEADLINE);
        context
    });
    let good = || Config {
        name: "EVENTS".into(),
        subjects: vec!["orders".into()],
        discard: DiscardPolicy::New,
        max_messages: 9,
        duplicate_window: Duration::from_secs(600),
        ..Config::default()
    };
    runtime.block_on(context.create_stream(good())).expect("created");
    installation.expect_clean();
    let replace = |config: Config| {
        runtime.block_on(context.delete_stream("EVENTS")).expect("deleted");
        // The server may still be removing the old stream's folder.
        eventually("it is created", || {
            runtime.block_on(context.create_stream(config.clone())).ok()
        });
    };
    let duplicate_window = Duration::from_secs(5);
    for (config, id, words) in [
        (Config { storage: StorageType::Memory, ..good() }, "nats.storage", "use file storage"),
        (Config { discard: DiscardPolicy::Old, ..good() }, "nats.discard", "set discard = new"),
        (Config { retention: RetentionPolicy::Interest, ..good() }, "nats.retention", "limits"),
        (Config { duplicate_window, ..good() }, "nats.duplicate-window", "make the window longer"),
        (Config { no_ack: true, ..good() }, "nats.no-ack", "turn no_ack off"),
    ] {
        replace(config);
        installation.expect_saying(id, words);
        replace(good());
        assert_eq!(installation.expect_clean().get(id, "result"), "passed");
    }
}

#[test]
#[ignore = "needs: nats, redis"]
fn the_certificate_of_nats_is_seen_after_its_greeting() {
    let server = Nats::start_with(nats::Version::New, "", nats::Tls::On).expect("a server");
    let url = server.url();
    let authority = server.authority();
    let installation =
        start(&format!("kind = 'nats'\nservers = ['{url}']\nca_file = {authority:?}"));
    assert_eq!(installation.expect_clean().get("tls.days-left", "result"), "passed");
}

/// Writes `NAME.crt` for `host`, valid between these days from now. All have one key and subject,
/// so each of them verifies the others.
fn issue_certificate(
    installation: &Installation,
    name: &str,
    host: &str,
    days: [i64; 2],
) -> String {
    let now = i64::try_from(SystemClock.now().as_millis() / 1000).expect("a time");
    let [start, end] = days.map(|days| {
        let time = jiff::Timestamp::from_second(now + days * 86_400).expect("a time");
        time.strftime("%Y%m%d%H%M%SZ").to_string()
    });
    let settings = format!(
        "[ca]\ndefault_ca = own\n[own]\ndatabase = index\nnew_certs_dir = .\nrand_serial = yes\n\
         default_md = sha256\npolicy = policy\nx509_extensions = names\n[policy]\n\
         commonName = supplied\n[names]\nsubjectAltName = {host}\n"
    );
    installation.home.write("openssl.cnf", settings);
    installation.run_shell(&format!(
        "{{ test -f tls.key || openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 \
         -nodes -subj /CN=test -keyout tls.key -out tls.csr; }} && chmod 600 tls.key && \
         : > index && openssl ca -batch -notext -config openssl.cnf -selfsign -keyfile tls.key \
         -in tls.csr -startdate {start} -enddate {end} -out {name}.crt"
    ));
    std::fs::read_to_string(installation.home.path(&format!("{name}.crt"))).expect("issued")
}

#[test]
#[ignore = "needs: redis"]
fn causes_in_certificates_are_named() {
    const HERE: &str = "IP:127.0.0.1";
    let mut server = Redis::start_with("", Tls::On).expect("a server");
    let installation = start("");
    installation.write_with_mode("key", &format!("whsec_{}", "QUJD".repeat(11)), 0o600);
    let address = server.address();
    // The doctor sends a webhook no request, so any server with TLS can be its endpoint.
    let sinks = [
        format!("kind = 'redis'\nurl = 'rediss://{address}'\nstream = 'events'"),
        format!(
            "kind = 'webhook'\nurl = 'https://{address}/'\nallow_private = true\n\
             signing_keys = ['file:key']"
        ),
    ];
    let expect = |keys: &str, ids: &[&str]| {
        for sink in &sinks {
            installation.configure(SQLITE, &format!("{sink}\n{keys}"));
            installation.expect_all(ids);
        }
    };
    let good = issue_certificate(&installation, "good", HERE, [-10, 80]);
    let trusting = "ca_file = 'good.crt'";
    expect(trusting, &["tls.trust"]);
    expect(&format!("ca_file = {:?}", server.authority()), &[]);
    let mut install = |certificate: &str| {
        let (certificate_file, key_file) = server.certificate();
        std::fs::write(certificate_file, certificate).expect("written");
        let key = std::fs::read(installation.home.path("tls.key")).expect("a key");
        std::fs::write(key_file, key).expect("written");
        server.kill().expect("stopped");
        eventually("the server has its port again", || server.start_again().ok());
    };
    for (name, host, days, id, words) in [
        ("other", "DNS:other.example", [-10, 80], "tls.name", "issue one for this name"),
        ("expired", HERE, [-90, -1], "tls.expired", "renew the server's certificate"),
        ("ending", HERE, [-85, 5], "tls.days-left", "renew the server's certificate"),
    ] {
        install(&issue_certificate(&installation, name, host, days));
        expect(trusting, &[id]);
        installation.expect_saying(id, words);
        install(&good);
        expect(trusting, &[]);
    }
    expect("ca_file = 'ending.crt'", &["tls.files"]);
    let client = "client_certificate_file = 'expired.crt'\nclient_key_file = 'tls.key'";
    expect(&format!("{trusting}\n{client}"), &["tls.files"]);
}

/// Expects that the doctor does not create the destination, although the key `creates` is set.
pub(super) fn check_creating_sink(installation: &Installation, sink: &str, creates: &str) {
    let creating = format!("{sink}\n{creates} = true");
    installation.configure(SQLITE, &creating);
    assert_eq!(installation.expect_clean().get("sink.destination", "result"), "note");
    installation.configure(SQLITE, sink);
    installation.expect_saying("sink.destination", "create the destination");
    installation.configure(SQLITE, &creating);
    installation.home.append(&[("a", "First")]);
    let _relay = installation.deliver(1);
    installation.configure(SQLITE, sink);
    // The relay may have posted that the destination is missing, and withdraws that a round later.
    installation.await_clean();
    installation.expect_healthy();
}

#[test]
fn causes_at_service_bus_are_named() {
    use postrider_servicebus_emulator::{Config, Emulator, Entity, Status};

    let installation = start("");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let config = Config::default().with_queue("orders", Entity::default());
    let bus = runtime.block_on(Emulator::start(config)).expect("started");
    installation.write_with_mode("login", &bus.connection_string(), 0o600);
    let sink = "kind = 'servicebus'\nconnection_string = 'file:login'\nentity = 'orders'";
    installation.configure(SQLITE, &sink.replace("orders", "absent"));
    installation.expect_saying("sink.destination", "correct its name");
    installation.configure(SQLITE, sink);
    installation.expect_clean();
    installation.configure(SQLITE, &format!("{sink}\ndedup_window = '20s'"));
    let remedy = installation.expect("servicebus.duplicate-window");
    installation.configure(
        SQLITE,
        &format!("{sink}\n{}", extract_between(&remedy, "dedup_window", " or more")),
    );
    installation.expect_healthy();
    bus.faults().set_status("orders", Status::Disabled);
    installation.expect_saying("servicebus.disabled", "to Active");
    bus.faults().set_status("orders", Status::Active);
    installation.expect_healthy();
    let wrong = bus.connection_string().replace("SAS_KEY_VALUE", SECRET);
    installation.write_with_mode("login", &wrong, 0o600);
    installation.expect_saying("net.login", "correct the user and password");
    installation.write_with_mode("login", &bus.connection_string(), 0o600);
    installation.expect_healthy();
}

#[test]
fn a_webhook_that_is_away_is_named() {
    let installation = start(&describe_webhook(([127, 0, 0, 1], 1).into()));
    installation.write_with_mode("key", &format!("whsec_{}", "QUJD".repeat(11)), 0o600);
    installation.expect_saying("net.connect", "start the server, or correct its host and port");
    installation.configure(SQLITE, &describe_webhook(Receiver::start().address));
    installation.expect_healthy();
}

#[test]
#[ignore = "needs: nats"]
fn an_account_without_jetstream_is_named() {
    let users = format!("users: [{{ user: a, password: {SECRET} }}]");
    let account = |keys: &str| format!("accounts {{ A: {{ {keys}{users} }} }}");
    let server = Nats::start(nats::Version::New, &account("")).expect("a server");
    let login = "user = 'a'\npassword = 'file:password'";
    let installation = start(&format!("kind = 'nats'\nservers = ['{}']\n{login}", server.url()));
    installation.expect_saying("nats.jetstream", "enable JetStream");
    server.configure(&account("jetstream: enabled, ")).expect("written");
    server.reload().expect("reloaded");
    installation.await_clean();
}

#[test]
#[ignore = "needs: nats"]
fn one_replica_in_a_cluster_of_nats_is_named() {
    let listeners = [(); 3].map(|()| std::net::TcpListener::bind("127.0.0.1:0").expect("bound"));
    let ports = listeners.map(|one| one.local_addr().expect("bound").port());
    let routes = ports.map(|port| format!("nats://127.0.0.1:{port}"));
    let servers = ports.map(|port| {
        let cluster = format!("name: test, listen: '127.0.0.1:{port}', routes: {routes:?}");
        let settings = format!("server_name: n{port}\ncluster {{ {cluster} }}");
        Nats::start(nats::Version::New, &settings).expect("a server")
    });
    let url = servers[0].url();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let set_replicas = |num_replicas| {
        let duplicate_window = Duration::from_secs(600);
        let config =
            Config { name: "ONE".into(), num_replicas, duplicate_window, ..Config::default() };
        eventually("the cluster has a leader", || {
            runtime.block_on(async {
                let context = async_nats::jetstream::new(async_nats::connect(&url).await.ok()?);
                context.get_or_create_stream(config.clone()).await.ok()?;
                context.update_stream(config.clone()).await.ok()
            })
        });
    };
    set_replicas(1);
    let installation = start(&format!("kind = 'nats'\nservers = ['{url}']\nstream = 'ONE'"));
    let remedy = installation.expect("nats.replicas");
    set_replicas(remedy.strip_prefix("set num_replicas ").expect(&remedy).parse().expect(&remedy));
    installation.await_clean();
}

#[test]
fn an_ignored_proxy_variable_is_named_only_if_the_sink_is_unreachable() {
    let home = Home::with_outbox();
    let receiver = Receiver::start();
    let closed = postrider_servers::reserve_port().expect("a port");
    for (port, is_named) in [(closed, true), (receiver.address.port(), false)] {
        let config = format!(
            "[source]\nkind = 'sqlite'\nurl = 'app.db'\n[admin]\nlisten = 'off'\n[[sink]]\n\
             kind = 'webhook'\nurl = 'http://127.0.0.1:{port}/'\nallow_private = true\n\
             unsigned = true"
        );
        home.write("postrider.toml", config);
        let proxy = format!("http://user:{SECRET}@127.0.0.1:{closed}");
        let done = home.command(&["doctor"]).env("HTTPS_PROXY", proxy).output().expect("started");
        let report = String::from_utf8_lossy(&done.stdout);
        assert_eq!(report.contains("env:HTTPS_PROXY"), is_named, "{report}");
        assert!(!report.contains(SECRET), "{report}");
    }
}

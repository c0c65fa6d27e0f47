//! The doctor's findings that appear only when a relay publishes.
//!
//! Invariant: causes that are seeded side by side share no relay and no destination.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_nats::jetstream::stream::{Config, DiscardPolicy};
use postrider_servers::nats::{self, Nats};
use postrider_servers::redis::Redis;

use super::case::{Case, run_all};
use super::installation::{SECRET, SQLITE, TO_FILE, assert_says, extract_between};
use super::relays::describe_webhook;
use super::sinks::{run_at_redis, start};

const MIB: usize = 1 << 20;

/// Starts a webhook receiver that answers with `status`. The function makes it accept events.
fn start_receiver(status: &'static str) -> (SocketAddr, impl Fn()) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bound");
    let address = listener.local_addr().expect("bound");
    let shared = Arc::new(Mutex::new(status));
    let current = Arc::clone(&shared);
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            let status = *current.lock().expect("not poisoned");
            let answer =
                format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
            let _ = stream.read(&mut [0; 4096]).and_then(|_| stream.write_all(answer.as_bytes()));
            let _ = stream.read_to_end(&mut Vec::new());
        }
    });
    (address, move || *shared.lock().expect("not poisoned") = "200 OK")
}

fn check_answer(status: &'static str, id: &str, words: &str) {
    let (address, accept) = start_receiver(status);
    Case::start(&describe_webhook(address)).follow(9, id, words, accept);
}

fn check_long_retry_after() {
    let (address, accept) = start_receiver("429 Slow\r\nretry-after: 86400");
    let sink = describe_webhook(address);
    let case = Case::start(&sink);
    let remedy = case.expect(9, "relay.retry-after");
    assert_says(&remedy, "asks the relay to wait; to end the pause early, restart the relay");
    accept();
    case.restart(&sink).finish(&remedy);
}

/// The doctor cannot ask this relay, as if it ran on another host.
fn check_stall_elsewhere() {
    let (address, accept) = start_receiver("500 Failed");
    let sink = describe_webhook(address);
    let case = Case::start(&sink);
    case.installation.configure(SQLITE, &sink);
    case.follow(9, "webhook.server", "postrider skip --sink webhook", || {
        assert_ne!(case.installation.examine().get("consumer.stalled", "result"), "problem");
        accept();
    });
}

fn check_pipe() {
    let sink = "kind = 'jsonl'\npath = '-'";
    let installation = start(sink);
    installation.run_shell("mkfifo pipe");
    let pipe = installation.home.path("pipe");
    let open = || std::fs::File::options().read(true).write(true).open(&pipe).expect("opened");
    let mut reader = Some(open());
    let case = Case::start_after(installation, "exec >pipe", sink);
    drop(reader.take());
    case.follow(9, "file.reader", "for a named pipe, start its reader", || reader = Some(open()));
}

fn check_oversize_row() {
    let case = Case::start(TO_FILE);
    let remedy = case.expect(16 * MIB + 1, "letters.oversize");
    let status = || case.installation.home.postrider(&["status"]).expect(0).out;
    assert!(status().contains("dead letter 1 holds retention"), "{}", status());
    case.installation.run_shell(&format!(
        "{} --yes",
        extract_between(&remedy, "postrider dead-letters skip", "")
    ));
    case.installation.home.append(&[("a", "Next")]);
    case.finish("");
    assert!(!status().contains("holds retention"), "{}", status());
    assert_eq!(case.installation.examine().get("letters.oversize", "result"), "note");
}

#[test]
#[ignore = "slow"]
fn refusals_of_webhooks_and_files_are_named() {
    run_all(&[
        &|| check_answer("401 No", "webhook.credentials", "make the receiver accept"),
        &|| {
            check_answer("302 Found\r\nlocation: /login", "webhook.redirect", "remove the redirect")
        },
        &|| check_answer("404 Not Found", "webhook.path", "make the receiver accept POST"),
        &|| check_answer("413 Large", "webhook.size", "raise the receiver's limit"),
        &|| check_answer("422 No", "webhook.refused", "read the receiver's answer"),
        &|| check_answer("500 Failed", "webhook.server", "read the receiver's answer"),
        &check_long_retry_after,
        &check_stall_elsewhere,
        &check_pipe,
        &check_oversize_row,
    ]);
}

#[test]
#[ignore = "needs: nats"]
fn every_command_says_that_a_login_may_not_check_its_stream() {
    let rights = "permissions: { publish: 'events.>' }";
    let users = format!("authorization {{ users: [{{ user: u, password: {SECRET}, {rights} }}] }}");
    let server = Nats::start(nats::Version::New, &users).expect("a server");
    let login = "user = 'u'\npassword = 'file:password'";
    let url = server.url();
    let sink = format!("kind = 'nats'\nservers = ['{url}']\nsubject = 'events.{{topic}}'\n{login}");
    let installation = super::sinks::start(&sink);
    let words = "events are sent unchecked";
    for command in [&["init"][..], &["config", "plan"]] {
        assert_says(&installation.home.postrider(command).expect(0).out, words);
    }
    assert_eq!(installation.expect_clean().get("nats.unchecked", "result"), "note");
    let relay = installation.home.start(&["run"]);
    relay.wait_for_line(words);
    assert!(!relay.output().contains("not usable"), "{}", relay.output());
}

#[test]
#[ignore = "slow, needs: nats"]
fn refusals_of_nats_are_named() {
    let users = |denied: &str| {
        let rights = format!("permissions: {{ publish: {{ deny: {denied} }} }}");
        format!("authorization {{ users: [{{ user: relay, password: {SECRET}, {rights} }}] }}")
    };
    let server = Nats::start(nats::Version::New, &users("denied")).expect("a server");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let options = async_nats::ConnectOptions::with_user_and_password("relay".into(), SECRET.into());
    let context = runtime.block_on(async {
        async_nats::jetstream::new(options.connect(server.url()).await.expect("connected"))
    });
    let good = |name: &str| Config {
        name: name.into(),
        discard: DiscardPolicy::New,
        duplicate_window: Duration::from_secs(600),
        ..Config::default()
    };
    let start = |config: Config| {
        let url = server.url();
        let name = config.name.clone();
        runtime.block_on(context.create_stream(config)).expect("created");
        let login = "user = 'relay'\npassword = 'file:password'";
        Case::start(&format!("kind = 'nats'\nservers = ['{url}']\nsubject = '{name}'\n{login}"))
    };
    let lift_limit = |name| drop(runtime.block_on(context.update_stream(good(name))).expect("set"));
    let check_size = || {
        let case = start(Config { max_message_size: 2000, ..good("small") });
        case.follow(3000, "nats.size", "the stream's max_msg_size", || lift_limit("small"));
    };
    let check_full = || {
        let case = start(Config { max_messages: 1, ..good("full") });
        let fill = async { context.publish("full", "x".into()).await.expect("sent").await };
        runtime.block_on(fill).expect("stored");
        case.follow(9, "nats.full", "raise the stream's max_msgs", || lift_limit("full"));
    };
    let check_right = || {
        start(good("denied")).follow(9, "nats.publish-right", "allow the relay's user", || {
            server.configure(&users("other")).expect("written");
            server.reload().expect("reloaded");
        });
    };
    run_all(&[&check_size, &check_full, &check_right]);
}

fn check_redis(setting: &str, cure: impl FnOnce(&Case, &Redis)) {
    let server = Redis::start("").expect("a server");
    let case = Case::start(&format!("kind = 'redis'\nurl = '{}'\nstream = 'events'", server.url()));
    run_at_redis(&server, &format!("CONFIG SET {setting}"));
    cure(&case, &server);
}

#[test]
#[ignore = "slow, needs: redis"]
fn refusals_of_redis_are_named() {
    let cure_size = |case: &Case, server: &Redis| {
        let remedy = case.expect(2 * MIB, "redis.size");
        run_at_redis(server, extract_between(&remedy, "CONFIG SET", ","));
        case.finish(&remedy);
    };
    let cure_memory = |case: &Case, server: &Redis| {
        case.follow(9, "redis.memory", "raise maxmemory", || {
            run_at_redis(server, "CONFIG SET maxmemory 1gb");
        });
    };
    run_all(&[&|| check_redis("proto-max-bulk-len 1mb", cure_size), &|| {
        check_redis("maxmemory 1", cure_memory)
    }]);
}

#[test]
#[ignore = "slow"]
fn refusals_of_service_bus_are_named() {
    use postrider_servicebus_emulator::{Config, Emulator, Entity};

    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let sink = "kind = 'servicebus'\nconnection_string = 'file:login'\nentity = 'orders'";
    let begin = || {
        let premium = Entity { max_message_bytes: 1 << 20, ..Entity::default() };
        let config = Config::default().with_queue("orders", Entity::default());
        let bus = runtime.block_on(Emulator::start(config.with_queue("premium", premium)));
        let bus = bus.expect("started");
        let installation = start(sink);
        installation.write_with_mode("login", &bus.connection_string(), 0o600);
        (bus, Case::start_after(installation, ":", sink))
    };
    let check_size = || {
        let (_bus, case) = begin();
        let remedy = case.expect(MIB / 2, "servicebus.size");
        assert_says(&remedy, "use a queue or topic that accepts larger messages");
        case.restart(&sink.replace("orders", "premium")).finish(&remedy);
    };
    let check_full = || {
        let (bus, case) = begin();
        bus.faults().set_full("orders", true);
        case.follow(9, "servicebus.full", "empty the queue or topic", || bus.faults().clear());
    };
    let check_throttled = || {
        let (bus, case) = begin();
        bus.faults().throttle_for("orders", Duration::from_secs(3600));
        case.follow(9, "servicebus.throttled", "reduce the other load", || bus.faults().clear());
    };
    run_all(&[&check_size, &check_full, &check_throttled]);
}

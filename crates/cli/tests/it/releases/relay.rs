//! What programs see of a working relay: JSON, exit codes, routes, metrics and webhook headers.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use postrider_servicebus_emulator::{Config, Emulator, Entity};

use super::build::{
    ask, find_freeze_folder, find_refusal, is_unknown, parse_documents, run, start_relay,
    stop_relay,
};
use super::cosmos::Account;
use super::frozen::{Lines, add_fields, assert_kept, compare, drop_implied, is_complete};
use super::http::{add_admin_routes, add_feed_routes, add_metrics, format_feed_tables};
use super::postgres::Cluster;
use super::receiver::Receiver;
use super::source::{Event, Source};
use super::sqlite::Sqlite;
use super::stores::wait_for_start;
use crate::harness::{Home, RunningProcess, eventually, parse_address};

const ADMIN: &str = "[admin]\nlisten = '127.0.0.1:0'\n";
/// Some gauges are refreshed only every ten seconds.
const REFRESH: Duration = Duration::from_secs(12);
const READING: [&str; 7] = [
    "status",
    "status --check",
    "consumers list",
    "dead-letters list",
    "tail --from oldest --no-follow --payload",
    "prune --keep 0s --dry-run",
    "verify",
];
const CHANGING: [&str; 20] = [
    "explain net.login",
    "config check",
    "config check absent.toml",
    "config upgrade --dry-run",
    "dead-letters show 1 --payload",
    "dead-letters show 999",
    "replay --from oldest --sink jsonl --dry-run",
    "replay --from oldest --sink jsonl",
    "replay --from oldest --sink plain",
    "dead-letters skip --sink plain --yes",
    "dead-letters requeue --all --yes",
    "dead-letters drop --all --yes",
    "dead-letters drop --id 999 --yes",
    "partitions raise 4 --yes",
    "history",
    "probe --events 10",
    "consumers remove plain --yes",
    "consumers remove nobody --yes",
    "prune --keep 0s",
    "init --remove --yes --force",
];

/// What was seen with one source.
struct Observation<'a> {
    home: &'a Home,
    source: &'a dyn Source,
    receiver: Receiver,
    codes: Lines,
    fields: Lines,
    headers: Lines,
    metrics: Lines,
    routes: Lines,
}

impl<'a> Observation<'a> {
    /// Configures the webhook sink `plain`, and `more`.
    fn new(home: &'a Home, source: &'a dyn Source, more: impl Fn(&Receiver) -> String) -> Self {
        let receiver = Receiver::start(&["parked"]);
        let sinks = receiver.format_sink("plain") + &more(&receiver);
        source.configure(home, &format!("{ADMIN}{sinks}"));
        let [codes, fields, headers, metrics, routes]: [Lines; 5] = Default::default();
        Self { home, source, receiver, codes, fields, headers, metrics, routes }
    }

    /// Runs a command, if the binary has it.
    fn call(&mut self, line: &str, when: &str) {
        self.call_as(line, line, when);
    }

    /// The same for a command whose arguments differ from run to run.
    fn call_as(&mut self, name: &str, line: &str, when: &str) {
        let output = run(self.home, &format!("{line} --json"));
        if is_unknown(&output) {
            return;
        }
        self.codes.insert(format!("{name}{when} exits with {}", output.code.expect("a code")));
        let command = name.split(' ').take_while(|word| word.starts_with(char::is_lowercase));
        let command = Vec::from_iter(command.take(2)).join(" ");
        // `status --url` prints a document of the API, whose fields are frozen with the routes.
        if !name.contains("--url") {
            for document in parse_documents(&output.out) {
                add_fields(&mut self.fields, &format!("{command} $"), &document);
            }
        }
    }

    /// Starts a relay, and waits until each webhook sink has delivered two events and parked two.
    fn deliver(&mut self, webhooks: usize) -> (RunningProcess, SocketAddr) {
        self.call("init", "");
        let (relay, admin) = start_with_admin(self.home);
        wait_for_start(self.home, self.source);
        self.source.append(&Event::list(1, &["a", "bytes", "parked", "parked"]));
        eventually("the events arrive", || {
            (self.receiver.list_accepted().len() == 2 * webhooks).then_some(())
        });
        eventually("the checkpoints are written", || {
            let consumers = ask(self.home, "status").remove(0)["consumers"].take();
            let mut sinks =
                consumers.as_array()?.iter().filter(|it| it["consumer"] != "feed:reader");
            let is_done = |it: &serde_json::Value| {
                it["published"].as_u64().zip(it["parked"].as_u64()).is_some_and(|(a, b)| a + b == 4)
            };
            (sinks.clone().count() >= webhooks && sinks.all(is_done)).then_some(())
        });
        (relay, admin)
    }

    /// Reads the metrics and stops the relay. A second relay shows the database's gauges at once.
    fn measure(&mut self, relay: RunningProcess, admin: SocketAddr) {
        add_metrics(admin, &mut self.metrics);
        self.codes
            .insert(format!("run, at SIGTERM, exits with {}", stop_relay(relay).unwrap_or(-1)));
        self.source.append(&Event::list(5, &["b"]));
        let (relay, admin) = start_with_admin(self.home);
        wait_for_metrics(admin, &self.scope(), REFRESH, &mut self.metrics);
        assert_eq!(stop_relay(relay), Some(0));
    }

    fn scope(&self) -> String {
        format!("{}: ", self.source.name())
    }

    fn finish(self) {
        let scope = self.scope();
        let lists = [
            ("exit-codes", &self.codes),
            ("headers", &self.headers),
            ("metrics", &self.metrics),
            ("routes", &self.routes),
        ];
        let report = lists.map(|(list, lines)| compare(list, &scope, lines, |_| false)).concat();
        let fields = drop_implied(&self.fields);
        assert_kept(&(report + &compare("json", &scope, &fields, |it| self.fields.contains(it))));
    }
}

fn start_with_admin(home: &Home) -> (RunningProcess, SocketAddr) {
    let relay = start_relay(home);
    let admin = parse_address(&relay.wait_for_line("metrics and health at"));
    (relay, admin)
}

/// Collects metrics until the frozen ones are all there. A freeze takes the whole time.
fn wait_for_metrics(admin: SocketAddr, scope: &str, time: Duration, metrics: &mut Lines) {
    let is_freezing = find_freeze_folder().is_some();
    // A loaded machine may need longer.
    let until = Instant::now() + if is_freezing { time } else { 2 * time };
    while Instant::now() < until && (is_freezing || !is_complete("metrics", scope, metrics)) {
        std::thread::sleep(Duration::from_millis(250));
        add_metrics(admin, metrics);
    }
}

#[test]
#[ignore = "needs: releases, postgres, cosmos"]
fn what_a_relay_on_sqlite_shows_is_kept() {
    let home = Home::new();
    let source = Sqlite(&home);
    let feed = format_feed_tables();
    let has_feed = find_refusal(&home, &format!("[source]\n{}\n{feed}", source.format_keys()));
    let feed = has_feed.map_or(feed, |_| String::new());
    let mut seen = Observation::new(&home, &source, |receiver| {
        let encodings = ["cloudevents-binary", "cloudevents-structured"];
        let sinks = encodings.map(|it| format!("{}encoding = '{it}'\n", receiver.format_sink(it)));
        format!("{}[[sink]]\nkind = 'jsonl'\npath = 'out.jsonl'\n{feed}", sinks.concat())
    });
    ["status", "run", "doctor"].iter().for_each(|line| seen.call(line, ", before init,"));
    let (relay, admin) = seen.deliver(3);
    add_admin_routes(admin, &mut seen.routes, &mut seen.fields);
    if let Some(line) = relay.output().lines().find(|line| line.contains("feed at")) {
        add_feed_routes(parse_address(line), &mut seen.routes, &mut seen.fields);
    }
    READING.iter().for_each(|line| seen.call(line, ""));
    steer(&mut seen, admin);
    seen.measure(relay, admin);
    for request in seen.receiver.list_accepted() {
        seen.headers.extend(request.headers.keys().map(|name| format!("{} {name}", request.path)));
        if request.path.ends_with("structured") {
            add_fields(&mut seen.fields, "CloudEvent $", &parse_documents(&request.body)[0]);
        }
    }
    for line in parse_documents(&home.read_lines("out.jsonl")) {
        add_fields(&mut seen.fields, "JSON lines $", &line);
    }
    source.append(&Event::list(6, &["a"]));
    seen.call("status", ", with a pending event,");
    // The feed's reader, in releases that have one, would keep every event from being pruned.
    run(&home, "consumers remove feed:reader --yes");
    CHANGING.iter().for_each(|line| seen.call(line, ""));
    run(&home, "init").expect(0);
    source.pretend_newer_schema();
    ["status", "run"].iter().for_each(|line| seen.call(line, ", on a newer schema,"));
    seen.finish();
}

/// Calls the commands that need a running relay.
fn steer(seen: &mut Observation<'_>, admin: SocketAddr) {
    let status = ask(seen.home, "status").remove(0);
    let text = |pointer| status.pointer(pointer).and_then(|it| it.as_str()).expect(pointer);
    for name in [
        "status --url http://ADMIN",
        "reload",
        "pause --sink plain --reason test",
        "partitions move PARTITION --to RELAY",
        "drain RELAY",
        "status --group default",
        "partitions unpin PARTITION",
        "resume --relay RELAY",
        "resume",
    ] {
        let line = name.replace("ADMIN", &admin.to_string());
        let line = line.replace("PARTITION", text("/partitions/0/partition"));
        seen.call_as(name, &line.replace("RELAY", text("/partitions/0/lease/holder")), "");
    }
}

#[test]
#[ignore = "needs: releases, postgres, cosmos"]
fn what_a_relay_on_postgres_shows_is_kept() {
    let cluster = Cluster::start();
    cluster.create_changed_table();
    for name in ["postgres-feed", "postgres-wal", "postgres-changes"] {
        let home = Home::new();
        let source = cluster.select_source(name);
        if find_freeze_folder().is_some() && !source.is_supported(&home) {
            continue;
        }
        let mut seen = Observation::new(&home, &source, |_| String::new());
        seen.call("status", ", before init,");
        let (relay, admin) = seen.deliver(1);
        // Changes have no outbox for the last three to read.
        let count = READING.len() - if name == "postgres-changes" { 3 } else { 0 };
        READING[..count].iter().for_each(|line| seen.call(line, ""));
        seen.measure(relay, admin);
        seen.call("status", ", after a stop,");
        if name == "postgres-changes" {
            let lines = ["init --tables", "snapshot public.customer", "status --group default"];
            lines.iter().for_each(|line| seen.call(line, ""));
            let body = &seen.receiver.list_accepted()[0].body;
            add_fields(&mut seen.fields, "change $", &parse_documents(body)[0]);
        }
        seen.finish();
    }
}

#[test]
#[ignore = "needs: releases, postgres, cosmos"]
fn what_a_relay_on_cosmos_shows_is_kept() {
    let home = Home::new();
    let account = Account::start();
    let mut seen = Observation::new(&home, &account, |_| String::new());
    let (relay, admin) = seen.deliver(1);
    // A loss is proven only once the relay has read the entity before and after the gap.
    account.save_entity("a", 1);
    account.append_after_gap(Event { key: "a", number: 9 });
    eventually("the event arrives", || (seen.receiver.list_accepted().len() == 3).then_some(()));
    account.save_entity("a", 3);
    relay.wait_for_line("events were deleted before they were read");
    seen.call("status", "");
    seen.measure(relay, admin);
    seen.finish();
}

#[test]
#[ignore = "needs: releases, postgres, cosmos"]
fn what_a_fleet_shows_is_kept() {
    let home = Home::new();
    std::fs::create_dir(home.path("members")).expect("a folder");
    home.write("members/app.toml", "");
    let config = format!(
        "{ADMIN}[fleet]\nfolder = 'members'\n[fleet.control]\nurl = 'control.db'\n\
         [source]\nkind = 'sqlite'\nurl = '{{member}}.db'\n\
         [[sink]]\nkind = 'jsonl'\npath = '{{member}}.jsonl'\n"
    );
    home.write("postrider.toml", config);
    let [mut fields, mut metrics, mut routes]: [Lines; 3] = Default::default();
    let mut call = |command: &str| {
        for document in ask(&home, command) {
            add_fields(&mut fields, &format!("{command} $"), &document);
        }
    };
    call("init");
    Sqlite(&home).append(&Event::list(1, &["a"]));
    let (_relay, admin) = start_with_admin(&home);
    eventually("the event arrives", || home.read_lines("app.jsonl").lines().next().map(drop));
    wait_for_metrics(admin, "fleet: ", REFRESH, &mut metrics);
    metrics.retain(|line| line.contains("_fleet_") || line.contains("_member_"));
    call("status");
    add_admin_routes(admin, &mut routes, &mut fields);
    let report = [
        compare("metrics", "fleet: ", &metrics, |_| false),
        compare("routes", "fleet: ", &routes, |_| false),
        compare("json", "fleet: ", &drop_implied(&fields), |it| fields.contains(it)),
    ];
    assert_kept(&report.concat());
}

/// One metric appears only after the window of duplicate detection, which is at least 20 seconds.
#[test]
#[ignore = "needs: releases, postgres, cosmos"]
fn the_metrics_of_service_bus_are_kept() {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.expect("a runtime");
    let config = Config::default().with_queue("orders", Entity::default());
    let bus = runtime.block_on(Emulator::start(config)).expect("started");
    bus.faults().lose_confirmations("orders", 1);
    let home = Home::new();
    let source = Sqlite(&home);
    let is_accepted = |timeout: &&str| {
        let sink = format!(
            "{ADMIN}[[sink]]\nkind = 'servicebus'\nconnection_string = '{}'\nentity = 'orders'\n\
             dedup_window = '20s'\n{timeout}",
            bus.connection_string()
        );
        source.configure(&home, &sink);
        run(&home, "init").code == Some(0)
    };
    ["timeout = '20s'", "timeout_ms = 20000"].into_iter().find(is_accepted).expect("a timeout");
    source.append(&Event::list(1, &["a"]));
    let (_relay, admin) = start_with_admin(&home);
    let mut metrics = Lines::new();
    wait_for_metrics(admin, "servicebus: ", Duration::from_secs(28), &mut metrics);
    metrics.retain(|line| line.contains("_servicebus_"));
    assert_kept(&compare("metrics", "servicebus: ", &metrics, |_| false));
}

#[test]
#[ignore = "needs: releases, rabbitmq"]
fn the_metrics_of_rabbitmq_are_kept() {
    let url = postrider_servers::rabbitmq::shared().expect("a server");
    let home = Home::new();
    let source = Sqlite(&home);
    let sink = format!(
        "{ADMIN}[[sink]]\nkind = 'rabbitmq'\nservers = ['{url}']\nexchange = ''\n\
         routing_key = 'no-such-queue'\nunroutable = 'drop'\n"
    );
    source.configure(&home, &sink);
    run(&home, "init").expect(0);
    source.append(&Event::list(1, &["a"]));
    let (_relay, admin) = start_with_admin(&home);
    let mut metrics = Lines::new();
    wait_for_metrics(admin, "rabbitmq: ", Duration::from_secs(15), &mut metrics);
    metrics.retain(|line| line.contains("_rabbitmq_"));
    assert_kept(&compare("metrics", "rabbitmq: ", &metrics, |_| false));
}

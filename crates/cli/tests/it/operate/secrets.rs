//! A marker in every secret setting, or in the label that fills it, is shown nowhere.

use std::net::{SocketAddr, TcpListener};

use postrider_kinds::KINDS;
use postrider_settings::{Key, Shape};
use rustix::process::Signal;

use super::fixture::{Relay, Tenants};
use crate::harness::{Home, RunningProcess, append, eventually, parse_address};

/// It is valid as a token, and as a key in Base64.
const MARKER: &str = "MarkerMarkerMarkerMarkerMarker00";
const SQLITE: &str = "kind = 'sqlite'\nurl = 'app.db'\n";
const SINK: &str = "[[sink]]\nname = 's0'\nfrom = 'oldest'\n";
const JSONL: &str = "[[sink]]\nkind = 'jsonl'\npath = 'out.jsonl'\n";

/// Returns what a kind needs at least. `§` stands for a secret, and `¶` for the server.
fn find_base(kind: &str) -> &'static str {
    match kind {
        "postgres-feed" | "postgres-wal" => "url = 'postgres://app:§@¶/app'",
        "postgres-changes" => "url = 'postgres://app:§@¶/app'\ntable = [{ name = 'public.a' }]",
        "mysql" => "url = 'mysql://app:§@¶/app'",
        "sqlserver" => "url = 'sqlserver://app:§@¶?database=app'",
        "cosmos" => {
            "url = 'AccountEndpoint=https://¶/;AccountKey=§'\ndatabase = 'a'\ncontainer = 'a'"
        }
        "webhook" => "url = 'http://¶/§?key=§'\nallow_private = true\nsigning_keys = ['whsec_§']",
        "nats" => "servers = ['nats://app:§@¶']",
        "sqs" => "queue_url = 'http://¶/1/a.fifo'\nregion = 'eu-west-1'",
        "sns" => "topic_arn = 'arn:aws:sns:eu-west-1:123456789012:a.fifo'\nendpoint = 'http://¶'",
        "kafka" => "brokers = ['¶']",
        "rabbitmq" => "servers = ['amqp://app:§@¶']\nexchange = 'a'",
        "rabbitmq-stream" => {
            "servers = ['rabbitmq-stream://app:§@¶']\nstream = 'a'\nproducer = 'a'"
        }
        "redis" => "url = 'redis://app:§@¶'",
        "servicebus" => {
            "connection_string = 'Endpoint=sb://¶;SharedAccessKeyName=a;SharedAccessKey=§;\
             UseDevelopmentEmulator=true'\nentity = 'a'"
        }
        other => panic!("add the kind {other}"),
    }
}

/// Returns the lines that set a secret key, with the keys that it needs.
fn format_lines(kind: &str, key: &Key, keys: &[&Key]) -> String {
    let has_key = |name: &str| keys.iter().any(|key| key.name == name);
    let value = match key.name {
        "client_secret" if has_key("token_url") => {
            "'§'\nauth = 'oauth'\nclient_id = 'a'\ntoken_url = 'http://¶/token'"
        }
        "password" if kind == "kafka" => "'§'\nuser = 'app'\nsasl = 'plain'",
        "password" if has_key("user") => "'§'\nuser = 'app'",
        "sentinel_password" => "'§'\nsentinel_master = 'a'",
        "proxy" if kind == "servicebus" => "'http://app:§@¶'\ntransport = 'websocket'",
        "proxy" => "'http://app:§@¶'",
        "mirror_url" => "'postgres://app:§@¶/other'",
        "mirrors" => "{ a = 'postgres://app:§@¶/other' }",
        "librdkafka" => "{ 'ssl.key.password' = '§' }",
        "headers" => "{ authorization = 'Bearer §' }",
        "header_templates" => "{ x-token = '§' }",
        "properties" => "{ reply_to = '§' }",
        "registry_password" => "'§'\nregistry_user = 'app'\nregistry_url = 'http://¶'",
        "registry_headers" => "{ authorization = 'Bearer §' }\nregistry_url = 'http://¶'",
        "servers" => "['redis://app:§@¶']",
        _ => "'§'",
    };
    format!("{} = {value}", key.name)
}

/// Returns a section for each secret key of a kind.
fn list_sections(kind: &str, keys: &[&Key]) -> Vec<String> {
    let is_secret =
        |key: &&&Key| matches!(key.shape, Shape::Secret | Shape::Secrets | Shape::SecretTable);
    // SQLite's `url` is a path, which messages name on purpose.
    if kind == "sqlite" || !keys.iter().any(|key| is_secret(&key)) {
        return Vec::new();
    }
    let mut base = format!("kind = '{kind}'\n{}\n", find_base(kind));
    if keys.iter().any(|key| key.name == "access_key_id") {
        base += "access_key_id = '§'\nsecret_access_key = '§'\n";
    }
    let others =
        keys.iter().filter(is_secret).filter(|key| !base.contains(&format!("\n{} = ", key.name)));
    let others = others.map(|key| {
        // A password in the URL excludes the other ways to log in.
        format!("{}{}\n", base.replace("app:§@", ""), format_lines(kind, key, keys))
    });
    others.chain([base.clone()]).filter(|section| section.contains('§')).collect()
}

struct Trial {
    home: Home,
    /// Closes each connection at once.
    server: SocketAddr,
    secret: &'static str,
}

impl Trial {
    fn new(secret: &'static str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("bound");
        let server = listener.local_addr().expect("bound");
        std::thread::spawn(move || listener.incoming().for_each(drop));
        let home = Home::new();
        std::fs::create_dir(home.path("members")).expect("a folder");
        let labels = if secret == MARKER { String::new() } else { format!("zone = '{MARKER}'") };
        home.write("members/a.toml", format!("[labels]\n{labels}"));
        Self { home, server, secret }
    }

    /// Writes the file, and returns whether it is valid. A refusal must not show a secret either.
    fn configure(&self, source: &str, sinks: &str) -> bool {
        let config = format!(
            "[fleet]\nfolder = 'members'\n[log]\nlevel = 'trace'\n[relay]\ndrain_timeout = '1s'\n\
             [admin]\nlisten = '127.0.0.1:0'\n\
             viewer_token = '{MARKER}v'\noperator_token = '{MARKER}o'\n[source]\n{source}{sinks}"
        );
        let config = config.replace('§', self.secret).replace('¶', &self.server.to_string());
        self.home.write("postrider.toml", config);
        self.run("config check") == Some(0)
    }

    #[track_caller]
    fn check(&self, place: &str, text: &str) {
        let line = text.lines().find(|line| line.contains(&MARKER[..12]));
        assert!(line.is_none(), "{place}: {line:?}\n{}", self.home.read_lines("postrider.toml"));
    }

    fn run(&self, words: &str) -> Option<i32> {
        let done = self.home.postrider(&Vec::from_iter(words.split(' ')));
        self.check(words, &(done.out + &done.err));
        done.code
    }

    /// Runs a relay until it has failed to connect, and reads all that it and the commands say.
    fn search_everywhere(&self, commands: &[&str], has_tried: impl Fn(&RunningProcess)) {
        let process = self.home.start(&["run"]);
        let relay = Relay { address: parse_address(&process.wait_for_line("console at")), process };
        has_tried(&relay.process);
        let get = |path: &str| {
            let answer = relay.call(&format!("{MARKER}o"), &format!("GET {path}"), "");
            self.check(path, &answer.1);
            answer
        };
        for path in ["/", "/api/v1/members", "/metrics", "/readyz?member=a"] {
            assert!([200, 503].contains(&get(path).0), "{path}");
        }
        // A search must not confirm a guess.
        let search = format!("GET /api/v1/members?search={}", &MARKER[..8]);
        assert!(relay.call(&format!("{MARKER}o"), &search, "").1.contains("\"matching\":0"));
        let document = get("/members/a/api/v1/openapi.json").1;
        let document: serde_json::Value = serde_json::from_str(&document).expect("JSON");
        for (path, item) in document["paths"].as_object().expect("paths") {
            if item["get"].is_object() {
                let page = path.rsplit("/api/v1/").next().unwrap_or_default();
                let query = if page == "sink" { "?sink=s0" } else { "" };
                get(&format!("/members/a/api/v1/{page}{query}"));
                get(&format!("/members/a/{page}{query}"));
            }
        }
        for command in commands {
            self.run(command);
        }
        relay.process.send_signal(Signal::TERM);
        self.check("the log", &relay.process.output());
        // A killed relay's lease would keep the next one waiting.
        relay.process.wait_for_exit();
    }

    fn search_sinks(&self) {
        assert!(self.configure(SQLITE, JSONL));
        assert_eq!(self.run("init"), Some(0));
        append(&self.home.path("app.db"), &[("a", "Placed")]);
        let commands = ["status --member a", "doctor --timeout 2s"];
        let has_tried = |relay: &RunningProcess| {
            let is_failure = |line: &str| line.contains("WARN") && line.contains("sink=");
            eventually("the sink has failed", || {
                relay.output().lines().any(is_failure).then_some(())
            });
        };
        for kind in KINDS.sinks {
            let Some(adapter) = kind.adapter else { continue };
            let sections = list_sections(kind.name, &adapter.keys());
            let valid =
                sections.iter().filter(|keys| self.configure(SQLITE, &format!("{SINK}{keys}")));
            let count = valid.map(|_| self.search_everywhere(&commands, has_tried)).count();
            assert!(sections.is_empty() || count > 0, "no {} sink is valid", kind.name);
        }
    }

    fn search_sources(&self) {
        let commands = ["init --timeout 1s", "status --timeout 1s", "doctor --timeout 1s"];
        let has_tried = |relay: &RunningProcess| drop(relay.wait_for_line("member_failed"));
        for kind in KINDS.sources {
            let Some(adapter) = kind.adapter else { continue };
            let from = if adapter.has_outbox() { "from = 'oldest'" } else { "" };
            let sections = list_sections(kind.name, &adapter.keys());
            let valid =
                sections.iter().filter(|keys| self.configure(keys, &format!("{JSONL}{from}")));
            let count = valid.map(|_| self.search_everywhere(&commands, has_tried)).count();
            assert!(sections.is_empty() || count > 0, "no {} source is valid", kind.name);
        }
    }
}

#[test]
#[ignore = "slow"]
fn no_secret_of_a_sink_is_shown() {
    Trial::new(MARKER).search_sinks();
}

#[test]
#[ignore = "slow"]
fn no_label_in_a_secret_of_a_sink_is_shown() {
    Trial::new("{label.zone}").search_sinks();
}

#[test]
#[ignore = "slow"]
fn no_secret_of_a_source_is_shown() {
    Trial::new(MARKER).search_sources();
}

#[test]
#[ignore = "slow"]
fn no_label_in_a_secret_of_a_source_is_shown() {
    Trial::new("{label.zone}").search_sources();
}

#[test]
fn the_console_hides_a_label_because_of_where_it_is_used() {
    let trial = Trial::new("{label.zone}");
    let sink = format!("{SINK}kind = 'webhook'\n{}", find_base("webhook"));
    assert!(trial.configure(SQLITE, &sink));
    assert_eq!(trial.run("init"), Some(0));
    trial.search_everywhere(&["status --json"], |relay| drop(relay.wait_for_line("fleet_started")));
}

#[test]
fn a_label_stays_hidden_after_a_reload_has_taken_it_out_of_a_secret() {
    let fleet = Tenants::new(1, "");
    fleet.edit("/{member}'", "/{member}/{label.region}'");
    let relay = fleet.start();
    relay.wait_for_state("asleep", 1);
    fleet.edit("/{label.region}", "");
    relay.process.send_signal(Signal::HUP);
    relay.process.wait_for_line("config_reloaded");
    // A member that is listed after the reload shows that the new template is in force.
    fleet.home.write("members/new.toml", "labels.region = 'asia'");
    let list = eventually("the new member is listed", || {
        Some(relay.get("/api/v1/members")).filter(|list| list["total"] == 2)
    });
    for member in list["members"].as_array().expect("members") {
        assert_eq!(member["labels"][0], "region=<hidden>", "{list}");
    }
}

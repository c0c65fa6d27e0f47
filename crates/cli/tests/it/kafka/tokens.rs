//! Logins with tokens, on a broker that ends each session when its token expires.

use std::thread::sleep;
use std::time::{Duration, Instant};

use postrider_servers::kafka::Kafka;
use postrider_servers::tokens::{CLIENT_SECRET, Mode, REFUSAL, TokenService};

use super::{append, event};
use crate::harness::{Home, RunningProcess, eventually};

const LIFETIME: Duration = Duration::from_secs(8);
/// Each is a sink and its topic. The first three ask the token service.
const SINKS: [&str; 5] = ["entra", "aws", "oauth", "file", "command"];
const WRONG_TOKEN: &str = "wr0ng.t0ken";
/// Waits until each topic has the numbers below the count, and each first came in its order.
const EXPECT: &str = r"
import sys, time
from confluent_kafka import Consumer, TopicPartition
brokers, count, *topics = sys.argv[1:]
reader = Consumer({'bootstrap.servers': brokers, 'group.id': 'test', 'enable.auto.commit': False})
reader.assign([TopicPartition(topic, 0, 0) for topic in topics])
due = dict.fromkeys(topics, 0)
while min(due.values()) < int(count):
    record = reader.poll(90)
    assert record is not None, due
    topic, number = record.topic(), int(record.value())
    assert number == due[topic] or number < due[topic] and topic != 'oauth', (topic, number, due)
    due[topic] = max(due[topic], number + 1)
";

fn start_relay(home: &Home, broker: &Kafka, service: &TokenService) -> RunningProcess {
    let logins = [
        service.entra_settings(),
        service.aws_settings(),
        service.oauth_settings() + "transactions = 'shop'",
        "auth = 'token-file'\ntoken_file = 'token'".to_owned(),
        "auth = 'token-command'\ntoken_command = ['cat', 'token']".to_owned(),
    ];
    let address = broker.logins().expect("listeners").sasl;
    let mut text = "[source]\nkind = 'sqlite'\nurl = 'app.db'\n[admin]\nlisten = 'off'".to_owned();
    broker.admin().create_topic("postrider-transactions", 1, &[]).expect("created");
    for (name, login) in SINKS.iter().zip(logins) {
        broker.admin().create_topic(name, 1, &[]).expect("created");
        text += &format!(
            "\n[[sink]]\nkind = 'kafka'\nname = '{name}'\ntopic = '{name}'\n\
             brokers = '{address}'\nmax_delay = '1s'\n{login}"
        );
    }
    home.write("postrider.toml", text + "\n[log]\nformat = 'json'\nlevel = 'trace'");
    let mut command = home.command(&["run"]);
    command.envs(service.aws_env());
    RunningProcess::spawn(command)
}

/// Returns whether each sink has a line with all of these words.
fn has_logged(log: &str, sinks: &[&str], words: &[&str]) -> bool {
    let lines = log.lines().filter(|line| words.iter().all(|word| line.contains(word)));
    let lines = String::from_iter(lines);
    sinks.iter().all(|sink| lines.contains(&format!("\"sink\":\"{sink}\"")))
}

/// Runs a program with the client that the guide's consumer uses.
fn run_python(program: &str, arguments: &[&str]) -> String {
    let python = postrider_servers::python::find_program().expect("Python is installed");
    let mut command = std::process::Command::new(python);
    let ran = command.args(["-c", program]).args(arguments).output().expect("it is installed");
    assert!(ran.status.success(), "{}", String::from_utf8_lossy(&ran.stderr));
    String::from_utf8(ran.stdout).expect("text")
}

#[test]
#[ignore = "needs: kafka, python"]
fn refusals_expiries_and_an_outage_cost_no_event_with_any_login() {
    let broker = Kafka::start_with_tokens().expect("a broker");
    let service = TokenService::start(LIFETIME).expect("a token service");
    let home = Home::with_outbox();
    let mut count = 0;
    let mut append_next = || {
        append(&home, &[event("key", count.to_string())]);
        sleep(Duration::from_millis(100));
        count += 1;
        count
    };
    let expect_delivered = |count: usize| {
        let first = [broker.address().to_string(), count.to_string()];
        let arguments = Vec::from_iter(first.iter().map(String::as_str).chain(SINKS));
        std::thread::scope(|scope| {
            let reader = scope.spawn(|| run_python(EXPECT, &arguments));
            while !reader.is_finished() {
                home.write("token", service.issue());
                sleep(Duration::from_millis(500));
            }
        });
    };

    service.set_mode(Mode::Refuse);
    home.write("token", WRONG_TOKEN);
    let relay = start_relay(&home, &broker, &service);
    eventually("each refusal is named", || {
        append_next();
        let log = relay.output();
        (has_logged(&log, &SINKS[..3], &["token.refused", REFUSAL])
            && has_logged(&log, &SINKS[3..], &["net.login", "invalid_token"]))
        .then_some(())
    });
    service.set_mode(Mode::Issue);
    expect_delivered(append_next());

    let start = Instant::now();
    while start.elapsed() < LIFETIME * 2 {
        home.write("token", service.issue());
        append_next();
    }
    expect_delivered(append_next());

    service.set_mode(Mode::Outage);
    eventually("every token has expired", || {
        append_next();
        has_logged(&relay.output(), &SINKS, &["token.unavailable"]).then_some(())
    });
    service.set_mode(Mode::Issue);
    expect_delivered(append_next());

    let log = relay.output();
    // Every JWT begins with the third, and every token for MSK with the fourth.
    for secret in [CLIENT_SECRET, WRONG_TOKEN, "eyJ", "aHR0cHM6"] {
        assert!(!log.contains(secret), "{secret}");
    }
}

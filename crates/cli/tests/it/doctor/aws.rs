//! The binary with SQS: the doctor, AWS's chain of credentials, the probe and replays.
//!
//! Invariant: every endpoint is on loopback, and every key is a dummy.

use std::time::Duration;

use postrider_servers::aws::AwsServer;
use postrider_servers::aws::{Front, LOGIN, format_queue_url};
use postrider_servers::tokens::TokenService;

use super::installation::{SQLITE, stop};
use super::sinks::start;
use crate::harness::RunningProcess;

fn describe_sink(port: u16, queue: &str, login: &str) -> String {
    format!("kind = 'sqs'\nqueue_url = '{}'\n{login}", format_queue_url(port, queue))
}

#[test]
#[ignore = "needs: aws"]
fn causes_at_sqs_are_named() {
    let front = Front::start(|request| {
        let mut codes = ["QueueDoesNotExist", "ExpiredToken", "AccessDenied"].into_iter();
        let code = codes.find(|code| request.body.contains(code));
        Some(code.map_or_else(|| request.confirm(), |code| request.refuse(400, code, "")))
    });
    let front = front.expect("a port");
    let login = LOGIN.replace("dummy", "file:password").replace("hunter2", "file:password");
    let installation = start(&describe_sink(1, "q.fifo", &login));
    installation.expect("net.connect");
    for (queue, alarms) in [
        ("q.fifo", &[][..]),
        ("q", &["aws.fifo"]),
        ("{topic}", &["aws.fifo"]),
        ("QueueDoesNotExist.fifo", &["sink.destination"]),
        ("ExpiredToken.fifo", &["aws.credentials"]),
        ("AccessDenied.fifo", &[]),
    ] {
        installation.configure(SQLITE, &describe_sink(front.address().port(), queue, &login));
        installation.expect_all(alarms);
    }
}

#[test]
#[ignore = "needs: aws"]
fn a_rewritten_profile_replaces_expired_keys_and_no_request_is_logged() {
    let service = TokenService::start(Duration::from_secs(900)).expect("a service");
    let front = Front::start(|request| {
        let is_expired = request.headers["x-amz-security-token"] == "hunter2-old";
        Some(if is_expired { request.refuse(403, "ExpiredToken", "") } else { request.confirm() })
    });
    let front = front.expect("a port");
    let more = "region = 'eu-west-1'\nmax_delay = '100ms'";
    let installation = start(&describe_sink(front.address().port(), "q.fifo", more));
    let home = &installation.home;
    let keys = "[default]\naws_access_key_id = dummy\naws_secret_access_key = hunter2";
    home.write("profile", format!("{keys}\naws_session_token = hunter2-old"));
    home.append(&[("a", "First")]);
    let mut command = home.command(&["run"]);
    command.envs(service.aws_env()).env("AWS_SHARED_CREDENTIALS_FILE", home.path("profile"));
    command.env_remove("AWS_PROFILE").env("POSTRIDER_LOG", "info,aws=trace");
    let relay = RunningProcess::spawn(command);
    relay.wait_for_line("aws.credentials");
    home.write("profile", format!("{keys}\naws_session_token = hunter2-new"));
    installation.await_published(1);
    let output = relay.output();
    assert!(!output.contains("hunter2") && !output.contains("MessageBody"), "{output}");
    stop(relay);
}

#[test]
#[ignore = "needs: aws"]
fn a_web_identity_signs_the_requests() {
    let service = TokenService::start(Duration::from_secs(900)).expect("a service");
    let front = Front::start(|request| {
        request.headers.contains_key("x-amz-security-token").then(|| request.confirm())
    });
    let front = front.expect("a port");
    let more = format!("region = 'eu-west-1'\ntoken_ca_file = {:?}", service.ca_file());
    let installation = start(&describe_sink(front.address().port(), "q.fifo", &more));
    installation.home.append(&[("a", "First")]);
    let mut command = installation.home.command(&["run"]);
    command.envs(service.aws_env()).env_remove("AWS_PROFILE");
    let relay = RunningProcess::spawn(command);
    installation.await_published(1);
    stop(relay);
}

#[test]
#[ignore = "slow, needs: aws"]
fn a_replay_gets_past_deduplication_and_a_probe_spares_the_real_queue() {
    let server = AwsServer::start_elasticmq().expect("a server");
    let port = server.address().port();
    for queue in ["real.fifo", "test.fifo"] {
        server.create_queue(queue).expect("created");
    }
    let count = |queue| server.count_messages(queue).expect("counted");
    let installation = start(&describe_sink(port, "real.fifo", LOGIN));
    let home = &installation.home;
    home.append(&[("a", "First"), ("a", "Second")]);
    stop(installation.deliver(2));
    let replayed = home.postrider(&["replay", "--from", "oldest"]).expect(0);
    assert!(replayed.out.contains("--new-ids"), "{}", replayed.out);
    assert_eq!(count("real.fifo"), 2);
    for expected in [4, 6] {
        home.postrider(&["replay", "--from", "oldest", "--new-ids"]).expect(0);
        assert_eq!(count("real.fifo"), expected);
    }

    let probe = |url: String| {
        let to = format!("sqs={url}");
        home.postrider(&["probe", "--events", "100", "--timeout", "60s", "--to", &to])
    };
    let alias = format_queue_url(port, "real.fifo").replace("127.0.0.1", "localhost");
    let refused = probe(alias).expect(1).out;
    assert!(refused.contains("real events go to"), "{refused}");
    let passed = probe(format_queue_url(port, "test.fifo")).expect(0).out;
    assert!(passed.contains("0 wrong"), "{passed}");
    assert!(count("test.fifo") >= 100 && count("real.fifo") == 6);
}

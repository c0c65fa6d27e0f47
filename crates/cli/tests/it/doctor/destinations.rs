//! The relay, `init`, `doctor` and `config plan` refuse the same destinations. SQS and SNS stand
//! for all brokers here, because a front can play them.
//!
//! Invariant: every endpoint is on loopback, and every key is a dummy.

use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use postrider_servers::aws::{Front, LOGIN, format_queue_url, format_topic_arn};
use rustix::process::Signal;

use super::installation::{Installation, SQLITE, assert_says, stop};
use super::sinks::start;
use crate::harness::{Home, build_event, eventually, save, send_http};

/// SQS and SNS. Only a topic whose name has `lonely` lacks a subscription, until it is given one.
struct Aws {
    front: Front,
    subscriptions: Arc<AtomicU32>,
    batches: Arc<AtomicU32>,
}

impl Aws {
    fn start() -> Self {
        let (subscriptions, batches) = (Arc::<AtomicU32>::default(), Arc::<AtomicU32>::default());
        let (of_lonely, sent) = (Arc::clone(&subscriptions), Arc::clone(&batches));
        let front = Front::start(move |request| {
            sent.fetch_add(request.is_batch().into(), Ordering::SeqCst);
            let is_lonely = request.body.contains("lonely");
            Some(request.answer(if is_lonely { of_lonely.load(Ordering::SeqCst) } else { 1 }))
        });
        Self { front: front.expect("a port"), subscriptions, batches }
    }

    fn describe_queue(&self, name: &str) -> String {
        describe_queue(self.front.address().port(), name)
    }

    fn describe_topic(&self, name: &str) -> String {
        let (arn, address) = (format_topic_arn(name), self.front.address());
        format!("kind = 'sns'\ntopic_arn = '{arn}'\nendpoint = 'http://{address}'\n{LOGIN}")
    }

    fn count_batches(&self) -> u32 {
        self.batches.load(Ordering::SeqCst)
    }
}

fn describe_queue(port: u16, name: &str) -> String {
    format!("kind = 'sqs'\nqueue_url = '{}'\n{LOGIN}", format_queue_url(port, name))
}

fn append(home: &Home, key: &str, topic: &str) {
    save(&home.path("app.db"), &[build_event(key, topic, ("text/plain", "x".to_owned()))]);
}

#[track_caller]
fn expect_refusal(installation: &Installation, code: &str) {
    let line = format!("accept = [\"{code}\"]");
    installation.home.postrider(&["init"]).expect(1).expect_stderr(&["tables are ready", &line]);
    assert_says(&installation.home.postrider(&["config", "plan"]).expect(8).out, &line);
    installation.expect(code);
}

#[track_caller]
fn expect_no_refusal(installation: &Installation) {
    installation.home.postrider(&["init"]).expect(0);
    installation.home.postrider(&["config", "plan"]).expect(0);
    installation.expect_clean();
}

#[test]
#[ignore = "needs: aws"]
fn every_command_refuses_a_standard_queue_until_that_is_accepted() {
    let aws = Aws::start();
    let installation = Installation::new(Home::new());
    let home = &installation.home;
    installation.write_with_mode("password", "dummy", 0o600);
    let sink = aws.describe_queue("q").replace("dummy", "file:password");
    let sink = sink.replace("hunter2", "file:password");
    installation.configure(SQLITE, &sink);
    expect_refusal(&installation, "aws.fifo");
    home.append(&[("a", "First")]);
    home.postrider(&["run", "--once"]).expect(5).expect_stderr(&["is not FIFO"]);
    assert_eq!(aws.count_batches(), 0);

    installation.configure(SQLITE, &format!("{sink}accept = ['aws.fifo']"));
    assert_says(&home.postrider(&["init"]).expect(0).out, "takes this risk [aws.fifo]");
    home.postrider(&["config", "plan"]).expect(0);
    assert_eq!(installation.examine().get("aws.fifo", "result"), "note");
    home.postrider(&["run", "--once"]).expect(0);
    assert_eq!(aws.count_batches(), 1);
}

#[cfg(feature = "sns")]
#[test]
#[ignore = "needs: aws"]
fn the_destinations_of_the_topics_in_the_outbox_are_judged() {
    let aws = Aws::start();
    let sink = aws.describe_topic("{topic}.fifo").replace("dummy", "file:password");
    let sink = sink.replace("hunter2", "file:password");
    let installation = start(&sink);
    append(&installation.home, "a", "orders");
    expect_no_refusal(&installation);
    append(&installation.home, "b", "lonely.orders");
    expect_refusal(&installation, "aws.subscriptions");
    installation.configure(SQLITE, &format!("{sink}exclude_topics = ['lonely.*']"));
    expect_no_refusal(&installation);
    installation.configure(SQLITE, &sink);
    aws.subscriptions.store(1, Ordering::SeqCst);
    expect_no_refusal(&installation);
    assert_eq!(aws.count_batches(), 0);
}

#[cfg(feature = "sns")]
#[test]
#[ignore = "needs: aws"]
fn a_relay_holds_only_the_unsafe_topic_and_goes_on_when_it_is_corrected() {
    let aws = Aws::start();
    let more = "max_attempts = 1\non_failure = 'skip'\nmax_delay = '100ms'";
    let sink = aws.describe_topic("{topic}.fifo") + more;
    let installation = start(&sink);
    let home = &installation.home;
    append(home, "a", "lonely");
    let (relay, admin) = installation.start_listening("true", SQLITE, &sink);
    for count in 1..=3 {
        append(home, &format!("b{count}"), "orders");
        eventually("the other topic flows", || (aws.count_batches() == count).then_some(()));
    }
    let answer = eventually("the relay is not ready", || {
        let (status, body) = send_http(admin, "GET /readyz", "");
        (status == 503 && body.contains("aws.subscriptions")).then_some(body)
    });
    assert_says(&answer, "subscribe a queue");
    eventually("the status names the cause", || {
        home.postrider(&["status"]).out.contains("subscribe a queue").then_some(())
    });
    aws.subscriptions.store(1, Ordering::SeqCst);
    installation.await_published(4);
    assert!(!relay.output().contains("dead_letter_created"), "{}", relay.output());
    stop(relay);
}

#[cfg(feature = "sns")]
#[test]
#[ignore = "needs: aws"]
fn events_that_wait_as_dead_letters_are_judged_too() {
    let aws = Aws::start();
    let sink = aws.describe_topic("{topic}.fifo").replace("dummy", "file:password");
    let installation = Installation::new(Home::new());
    let home = &installation.home;
    installation.write_with_mode("password", "dummy", 0o600);
    // A relay that stops stores a waiting event only if a later one of its partition was sent.
    let source = format!("{SQLITE}\npartitions = 1");
    installation.configure(&source, &sink.replace("hunter2", "file:password"));
    home.postrider(&["init"]).expect(0);
    append(home, "a", "lonely");
    append(home, "b", "orders");
    let relay = home.start(&["run"]);
    eventually("the other topic flows", || (aws.count_batches() == 1).then_some(()));
    stop(relay);
    home.postrider(&["prune", "--keep", "0s"]).expect(0);
    let left = home.postrider(&["tail", "--from", "oldest", "--no-follow", "--json"]).expect(0);
    assert!(!left.out.contains("lonely"), "{}", left.out);
    home.postrider(&["init"]).expect(1).expect_stderr(&["aws.subscriptions"]);
    home.postrider(&["config", "plan"]).expect(8);
    assert_eq!(installation.examine().get("aws.subscriptions", "result"), "problem");
    home.postrider(&["dead-letters", "skip", "--key", "a", "--yes"]).expect(0);
    home.postrider(&["init"]).expect(0);
}

#[test]
#[ignore = "needs: aws"]
fn a_reload_applies_accept() {
    let aws = Aws::start();
    let sink = aws.describe_queue("q");
    let installation = start(&sink);
    installation.home.append(&[("a", "First")]);
    let relay = installation.home.start(&["run"]);
    relay.wait_for_line("delivering");
    eventually("the refusal", || relay.output().contains("aws.fifo").then_some(()));
    installation.configure(SQLITE, &format!("{sink}accept = ['aws.fifo']"));
    relay.send_signal(Signal::HUP);
    installation.await_published(1);
    assert!(!relay.output().contains("changed in its destination"), "{}", relay.output());
    stop(relay);
}

#[test]
#[ignore = "needs: aws"]
fn init_needs_neither_the_broker_nor_its_secrets() {
    let silent = TcpListener::bind("127.0.0.1:0").expect("a port");
    let aws = Aws::start();
    for sink in [
        describe_queue(1, "q.fifo"),
        describe_queue(silent.local_addr().expect("bound").port(), "q.fifo") + "timeout = '1s'",
        aws.describe_queue("q").replace("hunter2", "file:missing"),
    ] {
        let installation = Installation::new(Home::new());
        installation.configure(SQLITE, &sink);
        assert_says(&installation.home.postrider(&["init"]).expect(0).out, "was not checked");
    }
}

#[test]
#[ignore = "needs: aws"]
fn only_the_route_or_member_with_an_unsafe_destination_fails() {
    let aws = Aws::start();
    let route = |name: &str, queue: &str| {
        format!(
            "[[route]]\nname = '{name}'\nsource = {{ kind = 'sqlite', url = '{name}.db' }}\n\
             [[route.sink]]\n{}",
            aws.describe_queue(queue)
        )
    };
    let fleet = format!(
        "[fleet]\nfolder = 'members'\n[source]\nkind = 'sqlite'\nurl = '{{member}}.db'\n\
         [[sink]]\n{}",
        aws.describe_topic("{member}.fifo")
    );
    let mut files = vec![(route("lonely", "q") + &route("safe", "q.fifo"), "aws.fifo")];
    files.extend(cfg!(feature = "sns").then_some((fleet, "aws.subscriptions")));
    for (text, code) in files {
        let home = Home::new();
        home.write("postrider.toml", text);
        std::fs::create_dir(home.path("members")).expect("a folder");
        home.write("members/lonely.toml", "");
        home.write("members/safe.toml", "");
        let answer = home.postrider(&["init", "--json"]).expect(1).json();
        let members = &answer["members"];
        assert_eq!((&members[0]["code"], &members[1]["ready"]), (&code.into(), &true.into()));
        assert_says(&home.postrider(&["config", "plan"]).expect(8).out, "lonely: sink");
        assert_says(&home.postrider(&["doctor"]).expect(1).out, &format!("problem {code}"));
        home.postrider(&["init", "--member", "safe"]).expect(0);
    }
}

#[test]
#[ignore = "needs: aws"]
fn a_misspelt_code_is_refused_at_its_line() {
    let installation = start(&format!("accept = ['aws.fiffo']\n{}", describe_queue(1, "q")));
    for command in [&["init"][..], &["config", "check"]] {
        let parts = ["postrider.toml:8", "sink[0].accept", "aws.fiffo", "choose from aws.fifo"];
        installation.home.postrider(command).expect(2).expect_stderr(&parts);
    }
}

//! What the doctor finds at Apache Kafka.
//!
//! Invariant: only the tests of replicas and of transactions start brokers; the others share one.

use postrider_servers::kafka::protocol::INVALID_RECORD;
use postrider_servers::kafka::{Kafka, KafkaProxy, Operation, Options, Resource, Tenant};

use super::case::{Case, run_all};
use super::installation::{Installation, SECRET, SQLITE, assert_says, extract_between};
use super::sinks::{check_creating_sink, start};

const MIB: usize = 1 << 20;
const LOGIN: &str = "sasl = 'scram-sha-512'\npassword = 'file:password'";

fn describe_sink(broker: impl std::fmt::Display, topic: &str) -> String {
    format!("kind = 'kafka'\nbrokers = '{broker}'\ntopic = '{topic}'")
}

/// Returns the name of a new topic.
fn create_topic(broker: &Tenant, name: &str) -> String {
    let topic = broker.name(name);
    broker.admin().create_topic(&topic, 1, &[]).expect("created");
    topic
}

/// Applies the `name=value` that a remedy has for a setting.
fn configure_topic(broker: &Tenant, topic: &str, remedy: &str, name: &str) {
    let setting = extract_between(remedy, &format!("{name}="), " ");
    broker.admin().configure_topic(topic, name, &setting[name.len() + 1..]).expect("set");
}

#[test]
#[ignore = "slow, needs: kafka"]
fn a_missing_topic_is_named_and_not_created() {
    let broker = Tenant::join_shared().expect("a broker");
    let topic = broker.name("orders");
    let installation = start("");
    let sink = describe_sink(broker.address, &topic);
    check_creating_sink(&installation, &sink, "create_topics");
    installation.configure(SQLITE, &describe_sink("127.0.0.1:1", &topic));
    installation.expect_saying("net.connect", "correct its host and port");
    installation.configure(SQLITE, &sink);
    installation.expect_healthy();
}

#[test]
#[ignore = "slow, needs: kafka"]
fn refusals_are_named() {
    let broker = Tenant::join_shared().expect("a broker");
    let check_size = || {
        let topic = create_topic(&broker, "large");
        let case = Case::start(&describe_sink(broker.address, &topic));
        let remedy = case.expect(2 * MIB, "kafka.size");
        configure_topic(&broker, &topic, &remedy, "max.message.bytes");
        case.finish(&remedy);
    };
    // Kafka's only such rule asks for a key, which every event has. So a proxy answers.
    let check_rule = || {
        let way = KafkaProxy::start(&[broker.address]).expect("a proxy");
        let case = Case::start(&describe_sink(way.address(), &create_topic(&broker, "rules")));
        way.refuse(Some(INVALID_RECORD));
        case.follow(9, "kafka.record", "find the rule", || way.refuse(None));
    };
    let check_login = || {
        let topic = create_topic(&broker, "guarded");
        let user = broker.name("relay");
        let sink = describe_sink(broker.logins().expect("Kafka").sasl, &topic);
        let sink = format!("{sink}\n{LOGIN}\nuser = '{user}'");
        let installation = start(&sink);
        let admin = broker.admin();
        let grant = |what| admin.grant(&user, what, Resource::Topic, &topic).expect("granted");
        let ids = Resource::TransactionalId;
        admin.grant(&user, Operation::Write, ids, "postrider-").expect("granted");
        grant(Operation::Describe);
        grant(Operation::Write);
        installation.expect_saying("net.login", "allow that user to log in");
        admin.set_password(&user, SECRET).expect("set");
        let case = Case::start_after(installation, ":", &sink);
        admin.revoke(&user, Operation::Write, Resource::Topic, &topic).expect("revoked");
        case.follow(9, "kafka.write-right", "Write and Describe", || grant(Operation::Write));
    };
    run_all(&[&check_size, &check_rule, &check_login]);
}

/// Asserts that `init`, `config plan` and the doctor all refuse, and say these words.
#[track_caller]
fn expect_refusal(installation: &Installation, code: &str, words: &[&str]) {
    installation.home.postrider(&["init"]).expect(1).expect_stderr(words);
    let plan = installation.home.postrider(&["config", "plan"]).expect(8).out;
    words.iter().for_each(|words| assert_says(&plan, words));
    installation.expect_saying(code, words[0]);
}

#[test]
#[ignore = "slow, needs: kafka"]
fn a_single_broker_with_kafkas_defaults_gets_both_remedies() {
    let settings = postrider_servers::kafka::WITHOUT_TRANSACTIONS;
    let cluster = Kafka::launch(&Options { settings, ..Options::default() }).expect("started");
    let broker = Tenant::join(&cluster);
    let sink = describe_sink(broker.address, &create_topic(&broker, "orders"));
    let installation = start(&format!("{sink}\ntransactions = false"));
    assert_eq!(installation.expect_clean().get("kafka.transactions", "result"), "not-made");
    installation.configure(SQLITE, &sink);
    let remedies = ["transaction.state.log.replication.factor", "transactions = false"];
    expect_refusal(&installation, "kafka.transactions", &remedies);
    installation.home.append(&[("a", "First")]);
    let once = ["run", "--once", "--timeout", "20s"];
    installation.home.postrider(&once).expect(5).expect_stderr(&remedies);
    installation.configure(SQLITE, &format!("{sink}\ntransactions = false"));
    installation.home.postrider(&["run", "--once"]).expect(0);
}

#[test]
#[ignore = "slow, needs: kafka"]
fn the_topics_in_the_outbox_are_judged_and_created_topics_pass() {
    let settings = "default.replication.factor=1\nmin.insync.replicas=1";
    let options = Options { nodes: 3, settings, ..Options::default() };
    let cluster = Kafka::launch(&options).expect("started");
    let installation = start(&describe_sink(cluster.address(), "{topic}"));
    let home = &installation.home;
    home.postrider(&["init", "--create-destinations", "--topic", "orders"]).expect(0);
    let event = crate::harness::build_event("a", "orders", ("text/plain", "x".to_owned()));
    crate::harness::save(&home.path("app.db"), &[event]);
    installation.expect_clean();
    cluster.admin().configure_topic("orders", "min.insync.replicas", "1").expect("set");
    expect_refusal(&installation, "kafka.min-in-sync", &["set min.insync.replicas=2"]);
    home.postrider(&["run", "--once"]).expect(5).expect_stderr(&["kafka.min-in-sync"]);
    cluster.admin().configure_topic("orders", "min.insync.replicas", "2").expect("set");
    home.postrider(&["run", "--once"]).expect(0);
}

#[test]
#[ignore = "slow, needs: kafka"]
fn causes_in_a_cluster_are_named() {
    const MIN_IN_SYNC: &str = "min.insync.replicas";
    let mut cluster = Kafka::launch(&Options { nodes: 3, ..Options::default() }).expect("started");
    let broker = Tenant::join(&cluster);
    let topic = create_topic(&broker, "orders");
    let admin = broker.admin();
    let sink = describe_sink(broker.address, &topic);
    let installation = start(&sink);
    admin.assign_partition(&topic, &[0]).expect("assigned");
    installation.expect_saying("kafka.replicas", "raise the topic's replication factor to 3");
    admin.assign_partition(&topic, &[0, 1, 2]).expect("assigned");
    installation.expect_healthy();
    admin.configure_topic(&topic, MIN_IN_SYNC, "1").expect("set");
    configure_topic(&broker, &topic, &installation.expect("kafka.min-in-sync"), MIN_IN_SYNC);
    installation.expect_healthy();
    // To stop two nodes would also stop the controllers.
    admin.configure_topic(&topic, MIN_IN_SYNC, "3").expect("set");
    let case = Case::start_after(installation, ":", &sink);
    cluster.stop(2).expect("stopped");
    case.follow(9, "kafka.in-sync", "start the brokers that are down", || {
        cluster.start_again().expect("started");
    });
}

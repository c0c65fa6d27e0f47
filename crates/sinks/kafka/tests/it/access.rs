//! Logins, certificates and ACLs.
//!
//! Invariant: no error contains a password, and nothing is sent to a broker that its certificate
//! does not name.

use std::net::SocketAddr;

use postrider_core::{ErrorKind, Notice, Outcome, Secret, Sink};
use postrider_servers::kafka::Operation::{self, Describe, Read, Write};
use postrider_servers::kafka::{Kafka, Options};
use postrider_servers::kafka::{PLAIN_PASSWORD as PASSWORD, PLAIN_USER, Resource, Tenant};
use postrider_servers::tokens::TokenService;
use postrider_servers::wait::Wait;
use postrider_sink_kafka::{AuthConfig, AuthMethod};
use postrider_sink_kafka::{KafkaConfig, Sasl};

use crate::proxy::{ELSEWHERE, start_proxy};
use crate::transactions::{self, read_committed, read_committed_ids};
use crate::{
    NOTES, PATIENCE, SHORT, THROTTLED, TOPIC, administer, broker, config, confirm, deliver, fail,
    fail_saying, ids, make_topic, one, publish, read_stored_ids, records_over_keys, sink,
};

/// The prefix of the transactional ids that the guide names.
const OWN_IDS: &str = "postrider-";

/// Adds a user with no right but that on `OWN_IDS`, and returns the settings with its login at this
/// listener.
fn add_user(broker: &Tenant, mut config: KafkaConfig, listener: SocketAddr) -> KafkaConfig {
    let user = broker.name("app");
    administer(broker, |admin| admin.set_password(&user, PASSWORD));
    administer(broker, |admin| admin.grant(&user, Write, Resource::TransactionalId, OWN_IDS));
    config.brokers = listener.to_string();
    config.sasl(Sasl::ScramSha512).user(user).password(Secret::new(PASSWORD))
}

fn grant(broker: &Tenant, what: Operation, on: Resource, name: &str) {
    let user = broker.name("app");
    let name = broker.name(name);
    administer(broker, |admin| admin.grant(&user, what, on, &name));
}

fn revoke(broker: &Tenant, what: Operation, on: Resource, name: &str) {
    let user = broker.name("app");
    let name = broker.name(name);
    administer(broker, |admin| admin.revoke(&user, what, on, &name));
}

/// Asserts that these settings get no event in, for the reason in `words`.
async fn assert_refused(config: KafkaConfig, words: &str) {
    let mut timeout = SHORT;
    let error = loop {
        let error = fail(&sink(&config.clone().connect_timeout(timeout)), &one("a", 0)).await;
        if error.chain().contains(words) {
            break error;
        }
        // A busy broker may not have got to its refusal in time.
        assert!(timeout < PATIENCE, "{error:?}");
        timeout *= 2;
    };
    assert_eq!(error.kind(), ErrorKind::Transient);
    assert!(!error.chain().contains("wr0ng") && !error.chain().contains(PASSWORD), "{error:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_login_gets_in_by_its_password_alone() {
    let broker = broker().await;
    let scram = add_user(&broker, config(&broker), broker.logins().expect("Kafka").sasl);
    grant(&broker, Write, Resource::Topic, TOPIC);
    let topic = broker.name(TOPIC);
    administer(&broker, |admin| admin.grant(PLAIN_USER, Write, Resource::Topic, &topic));
    administer(&broker, |admin| admin.grant(PLAIN_USER, Write, Resource::TransactionalId, OWN_IDS));
    let plain = scram.clone().sasl(Sasl::Plain).user(PLAIN_USER);
    let logins = [plain, scram.clone().sasl(Sasl::ScramSha256), scram.clone()];
    let events = records_over_keys(3, 1);
    for (login, event) in logins.into_iter().zip(&events) {
        confirm(&sink(&login), event).await;
        assert_refused(login.password(Secret::new("wr0ng")), "SASL authentication error").await;
    }
    let mut nobody = config(&broker);
    nobody.brokers = scram.brokers;
    assert_refused(nobody, "connect to Kafka").await;
    assert_eq!(read_stored_ids(&broker).await, ids(&events));
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_are_verified_on_both_sides() {
    let broker = broker().await;
    let logins = broker.logins().expect("Kafka");
    let folder = &logins.certificates;
    let mut known = add_user(&broker, config(&broker), logins.tls).encrypt(true);
    grant(&broker, Write, Resource::Topic, TOPIC);
    assert_refused(known.clone(), "certificate verify failed").await;
    known.tls.ca_file = Some(folder.join("none.crt"));
    assert_refused(known.clone(), "none.crt").await;
    // As Windows PowerShell saves it.
    let saved = tempfile::NamedTempFile::new().expect("a file");
    let text = std::fs::read_to_string(folder.join("authority.crt")).expect("PEM");
    let units = std::iter::once(0xFEFF).chain(text.encode_utf16());
    std::fs::write(&saved, Vec::from_iter(units.flat_map(u16::to_le_bytes))).expect("written");
    known.tls.ca_file = Some(saved.path().to_owned());
    sink(&known).check().await.expect("trusted");
    known.tls.ca_file = Some(folder.join("authority.crt"));
    let events = records_over_keys(2, 1);
    confirm(&sink(&known), &events[0]).await;
    known.brokers = logins.mutual_tls.to_string();
    assert_refused(known.clone(), "connect to Kafka").await;
    known.tls.client_certificate_file = Some(folder.join("server.crt"));
    known.tls.client_key_file = Some(folder.join("server.key"));
    confirm(&sink(&known), &events[1]).await;
    // Without TLS nothing is said that the other side would understand.
    (known.encrypt, known.tls) = (None, Default::default());
    assert_refused(known, "connect to Kafka").await;
    assert_eq!(read_stored_ids(&broker).await, ids(&events));
}

/// A login without any `Write` gets no producer id either, which the client takes as fatal.
#[tokio::test(flavor = "multi_thread")]
async fn a_missing_right_is_named_and_events_flow_once_it_is_granted() {
    tokio::join!(check_missing_right(true), check_missing_right(false));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_minimum_of_replicas_that_the_login_cannot_read_is_reported_and_stops_nothing() {
    let options = Options { nodes: 3, logins: true, ..Options::default() };
    let cluster = tokio::task::block_in_place(|| Kafka::launch(&options)).expect("it starts");
    let broker = Tenant::join(&cluster);
    make_topic(&broker, TOPIC, 1, &[("min.insync.replicas", "1")]);
    let unrestricted = config(&broker).topic(broker.name(TOPIC));
    let settings = add_user(&broker, unrestricted.clone(), broker.logins().expect("Kafka").sasl);
    grant(&broker, Write, Resource::Topic, TOPIC);
    let wait_for_finding = async |settings: &KafkaConfig, code| {
        // Each node learns of a new right a little later.
        let wait = Wait::new("the finding", PATIENCE);
        loop {
            let found = sink(settings).examine().await;
            if found.iter().flatten().map(Notice::code_id).eq([Some(code)]) {
                break;
            }
            assert!(wait.pause_async().await.is_ok(), "{code}: {found:?}");
        }
    };
    wait_for_finding(&unrestricted, "kafka.min-in-sync").await;
    wait_for_finding(&settings, "kafka.unchecked").await;
    deliver(&sink(&settings), &[one("a", 1)]).await;
}

async fn check_missing_right(has_transactions: bool) {
    let broker = broker().await;
    let listener = broker.logins().expect("Kafka").sasl;
    let sink = sink(&add_user(&broker, config(&broker), listener).transactions(has_transactions));
    let assert_denied = async |event| {
        for _ in 0..3 {
            let error = fail(&sink, event).await;
            assert!(error.chain().contains("grant it Write and Describe"), "{error:?}");
            assert_ne!(error.kind(), ErrorKind::Permanent);
        }
    };
    let events = records_over_keys(2, 1);
    assert_denied(&events[0]).await;
    grant(&broker, Describe, Resource::Topic, TOPIC);
    assert_denied(&events[0]).await;
    grant(&broker, Write, Resource::Topic, TOPIC);
    deliver(&sink, &events[..1]).await;
    revoke(&broker, Write, Resource::Topic, TOPIC);
    assert_denied(&events[1]).await;
    grant(&broker, Write, Resource::Topic, TOPIC);
    deliver(&sink, &events[1..]).await;
    assert_eq!(read_stored_ids(&broker).await, ids(&events));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_login_without_the_transactional_ids_is_given_both_remedies_and_each_works() {
    let broker = broker().await;
    let settings = add_user(&broker, config(&broker), broker.logins().expect("Kafka").sasl);
    grant(&broker, Write, Resource::Topic, TOPIC);
    let user = broker.name("app");
    administer(&broker, |admin| admin.revoke(&user, Write, Resource::TransactionalId, OWN_IDS));
    let (fenced, events) = (sink(&settings), records_over_keys(2, 1));
    let checked = fenced.check().await.expect_err("no right");
    let failed = fail(&fenced, &events[0]).await;
    assert_eq!((checked.kind(), failed.kind()), (ErrorKind::Unsupported, THROTTLED));
    for error in [checked, failed] {
        assert_eq!(error.code_id(), Some("kafka.transactions"));
        let remedy = error.remedy().expect("a remedy");
        assert!(remedy.contains(OWN_IDS) && remedy.contains("transactions = false"), "{remedy}");
    }
    confirm(&sink(&settings.transactions(false)), &events[0]).await;
    administer(&broker, |admin| admin.grant(&user, Write, Resource::TransactionalId, OWN_IDS));
    fenced.check().await.expect("granted");
    confirm(&fenced, &events[1]).await;
    assert_eq!(read_stored_ids(&broker).await, ids(&events));
}

/// The rights that the guide lists are enough, and each one that is missing is named.
#[tokio::test(flavor = "multi_thread")]
async fn each_right_that_transactions_need_is_named() {
    let broker = transactions::broker().await;
    let listener = broker.logins().expect("Kafka").sasl;
    let settings = add_user(&broker, transactions::settings(&broker), listener);
    let sink = sink(&settings);
    grant(&broker, Write, Resource::Topic, TOPIC);
    grant(&broker, Describe, Resource::Topic, NOTES);
    let events = records_over_keys(3, 1);
    let may_not_note = format!("may not write to the topic {}", broker.name(NOTES));
    for (words, what, on, name) in [
        ("may not use the transactional id", Write, Resource::TransactionalId, "relay"),
        (&may_not_note, Write, Resource::Topic, NOTES),
        ("grant it Read", Read, Resource::Topic, NOTES),
    ] {
        fail_saying(&sink, &events[0], words).await;
        grant(&broker, what, on, name);
    }
    deliver(&sink, &events[..1]).await;
    revoke(&broker, Write, Resource::Topic, NOTES);
    fail_saying(&sink, &events[1], &may_not_note).await;
    grant(&broker, Write, Resource::Topic, NOTES);
    deliver(&sink, &events).await;
    assert_eq!(read_committed_ids(&broker).await, ids(&events));
}

/// The broker refuses the whole transaction, and the client does not say for which topic.
#[tokio::test(flavor = "multi_thread")]
async fn a_forbidden_topic_holds_up_no_other_topic_in_its_transaction() {
    let broker = transactions::broker().await;
    let listener = broker.logins().expect("Kafka").sasl;
    let settings = transactions::settings(&broker).topic(broker.name("{key}"));
    let sink = sink(&add_user(&broker, settings, listener));
    grant(&broker, Write, Resource::TransactionalId, "relay");
    for (what, topic) in [(Write, NOTES), (Read, NOTES), (Describe, "k0"), (Write, "k1")] {
        grant(&broker, what, Resource::Topic, topic);
    }
    for topic in ["k0", "k1"] {
        make_topic(&broker, topic, 1, &[]);
    }
    let events = records_over_keys(100, 2);
    let outcomes = publish(&sink, &events).await;
    let Outcome::Failed(error) = &outcomes[0] else { panic!("{outcomes:?}") };
    let words = format!("may not write to the topic {}", broker.name("k0"));
    assert!(error.chain().contains(&words) && error.kind() == THROTTLED, "{error:?}");
    for pair in outcomes[1..].chunks(2) {
        assert!(matches!(pair, [Outcome::Confirmed, Outcome::HeldBack] | [Outcome::Confirmed]));
    }
    assert_eq!(read_committed(&broker, "k1").await.len(), 50);
    grant(&broker, Write, Resource::Topic, "k0");
    deliver(&sink, &events).await;
    assert_eq!(read_committed(&broker, "k0").await.len(), 50);
}

/// The connection to the first broker stays on this machine; the one it tells of would not.
#[tokio::test(flavor = "multi_thread")]
async fn a_broker_elsewhere_is_not_sent_to_in_the_clear() {
    let broker = broker().await;
    let (proxy, proxied) = start_proxy(&broker);
    proxy.plan().elsewhere = true;
    let settings = config(&proxied).connect_timeout(SHORT * 2);
    let silent = sink(&settings);
    for refusal in [fail(&silent, &one("a", 1)).await, silent.check().await.expect_err("elsewhere")]
    {
        assert_eq!(refusal.kind(), ErrorKind::Transient);
        assert!(
            refusal.chain().contains(ELSEWHERE) && refusal.chain().contains("tls"),
            "{refusal:?}"
        );
    }
    let mut plain = settings;
    plain.topic = broker.name(TOPIC);
    plain.tls.allow_plain = true;
    let permitted = sink(&plain);
    permitted.check().await.expect("the settings say so");
}

/// With a token, the reader of the notes is closed between takeovers.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn sinks_with_tokens_know_each_others_transactions() {
    let server = Kafka::start_with_tokens().expect("a broker");
    let broker = Tenant::join(&server);
    make_topic(&broker, TOPIC, 1, &[]);
    make_topic(&broker, NOTES, 1, &[]);
    let token = TokenService::start(PATIENCE * 10).expect("started").issue();
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, token).expect("written");
    let mut settings = transactions::settings(&broker);
    settings.login = AuthConfig::new().auth(AuthMethod::TokenFile).token_file(file.path());
    settings.brokers = server.logins().expect("listeners").sasl.to_string();
    let sinks = [sink(&settings), sink(&settings)];
    let events = records_over_keys(5, 1);
    for turn in 0..events.len() {
        deliver(&sinks[turn % 2], &events[..=turn]).await;
    }
    assert_eq!(read_committed_ids(&broker).await, ids(&events));
}

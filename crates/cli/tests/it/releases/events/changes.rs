//! The workload of changes of tables, in each envelope.

use postrider_servers::postgres::{Database, Options, Version};
use serde_json::{Value, json};

use super::comparison::{Build, Comparison, assert_same, read_workload};
use super::difference::Delivered;
use crate::harness::eventually;
use crate::releases::source::HASH_SECRET;

/// In Debezium's envelope it gets the topic of `订单`, which is refused.
const SECOND_CHINESE_TABLE: &str = "[[source.table]]\nname = 'public.客户'\n";

/// Delivers all that is in the log, and all snapshots that the relay takes.
fn deliver(
    comparison: &Comparison,
    database: &Database,
    build: Build,
    sink: &str,
) -> Vec<Delivered> {
    let pass_mark = || {
        // A truncate is sent after all earlier events, and later ones wait for it.
        let mark = "TRUNCATE mark; INSERT INTO mark VALUES (gen_random_uuid()) RETURNING id";
        let mark = database.psql(mark).expect("marked");
        eventually("the mark arrives", || comparison.read_output().contains(&mark).then_some(()));
    };
    let await_snapshots = || {
        eventually("the snapshots end", || {
            let is_done = |one: &Value| {
                one["consumer"] == sink && one["snapshots"] == json!([]) && one["place"].is_string()
            };
            let status = comparison.read_status(build, sink);
            status["log"]["consumers"].as_array()?.iter().any(is_done).then_some(())
        });
    };
    let mut events = comparison.deliver(build, sink, || {
        // The first round waits for the slot. A later snapshot shows only after a checkpoint.
        for _ in 0..2 {
            await_snapshots();
            pass_mark();
        }
    });
    events.retain(|event| event.topic() != "public.mark");
    events
}

fn compare_changes(envelope: &str) {
    let mut comparison = Comparison::new(envelope);
    let server = Options::new(Version::V15).setting("timezone = 'Europe/Berlin'");
    let server = server.launch().expect("a server");
    let database = server.create_database().expect("a database");
    database.psql(&read_workload("changes-before.sql")).expect("created");
    comparison.home.write("secret", HASH_SECRET);
    let source = format!(
        "kind = 'postgres-changes'\nurl = '{}'\nenvelope = '{envelope}'\n{}{}",
        database.url(),
        read_workload("changes.toml"),
        if envelope == "native" { SECOND_CHINESE_TABLE } else { "" }
    );
    comparison.configure(&source, "");
    for sink in ["a", "b"] {
        comparison.initialise(Build::Released, sink);
        deliver(&comparison, &database, Build::Released, sink);
    }
    let write_workload = || {
        for transaction in read_workload("changes.sql").split("\n\n") {
            database.psql(transaction).expect("changed");
        }
    };
    write_workload();
    let old = deliver(&comparison, &database, Build::Released, "a");
    comparison.initialise(Build::Current, "b");
    let new = deliver(&comparison, &database, Build::Current, "b");
    comparison.compare(&old, &new);

    // The log has a row only if its table was published when it was written. So the workload runs
    // again after the upgrade. Ids and places differ then, but topics, keys and types must not.
    write_workload();
    let again = deliver(&comparison, &database, Build::Current, "b");
    let [old, again] = [old, again].map(|all| Vec::from_iter(all.iter().map(Delivered::names)));
    comparison.compare(&old, &again);
    assert_same(&comparison.judge());
}

#[test]
#[ignore = "needs a release's binary"]
fn the_native_envelope_gives_the_same_events() {
    compare_changes("native");
}

#[test]
#[ignore = "needs a release's binary"]
fn debeziums_envelope_gives_the_same_events() {
    compare_changes("debezium");
}

#[test]
#[ignore = "needs a release's binary"]
fn debeziums_envelope_with_schemas_gives_the_same_events() {
    compare_changes("debezium_schemas");
}

//! Every way to the current schema gives the same tables, indexes, routines and rights.

use postrider_servers::dumps;
use postrider_servers::postgres::{Database, Version};
use postrider_store_postgres::{PayloadType, PostgresConfig, PostgresStore};

use crate::roles::{Role, grant};
use crate::support::create_database;

/// Each release's dump, and that of an interrupted upgrade, with the version of its schema.
pub(crate) const RELEASES: [(&str, u16); 7] = [
    ("e951e3c", 12),
    ("bf56379-half-way", 13),
    ("1516d68", 19),
    ("b25f9ff", 20),
    ("4f29d04", 21),
    ("7d17aac", 22),
    ("bf56379", 23),
];

/// Returns a line for each object in the schema `postrider`, and for each right on one.
pub(crate) fn describe(database: &Database) -> String {
    database.psql(include_str!("sql/catalogue.sql")).expect("describe")
}

pub(crate) fn assert_same(found: &str, expected: &str) {
    let list_extra = |one: &str, other: &str| {
        let extra = one.lines().filter(|line| !other.lines().any(|same| same == *line));
        Vec::from_iter(extra.take(20)).join("\n")
    };
    assert!(expected.lines().count() > 500, "{expected}");
    assert!(
        found == expected,
        "only found:\n{}\nonly expected:\n{}",
        list_extra(found, expected),
        list_extra(expected, found)
    );
}

/// Returns the statements that adopt the same tables, and make the same grants, in a new schema.
const REPEAT_SETUP: &str = "SELECT format('SELECT postrider.adopt_table(%L, %L, %L, %L);',
        source, mapping, columns::text, outbox) FROM postrider.adopted
    UNION ALL
    SELECT format('SELECT postrider.grant_%s(%L);', part, role) FROM postrider.role_grant";

const OWN_OUTBOXES: &str = "SELECT * FROM postrider.list_built_outboxes() WHERE payload <> ''";

#[tokio::test]
async fn an_upgrade_from_each_release_equals_a_new_installation() {
    for (release, from) in RELEASES {
        let database = create_database(Version::V15).await;
        database.psql(&dumps::read_postgres(release)).expect("restore");
        let parts = ["writer", "reader", "relay", "documents", "inbox"];
        let roles = parts.map(|part| Role::new(&database, part));
        for (part, role) in parts.iter().zip(&roles) {
            grant(&database, &format!("grant_{part}"), &role.name);
        }
        let config = PostgresConfig::new(database.url());
        PostgresStore::open(config.clone()).await.expect("upgrade");
        let upgraded = describe(&database);

        let setup = database.psql(REPEAT_SETUP).expect("read the setup");
        let outboxes = database.psql(OWN_OUTBOXES).expect("list the outboxes");
        database.psql("DROP SCHEMA postrider CASCADE").expect("drop");
        for (outbox, payload) in outboxes.lines().filter_map(|line| line.split_once('|')) {
            let payload = if payload == "json" { PayloadType::Json } else { PayloadType::Bytea };
            PostgresStore::open(config.clone().outbox(outbox).payload(payload))
                .await
                .expect("init");
        }
        database.psql(&setup).expect("repeat the setup");
        // A table that the first release adopted still reads with each session's own settings.
        let [upgraded, new] = [upgraded, describe(&database)].map(|text| {
            let is_compared = |line: &&str| from > 13 || !line.starts_with("text settings");
            Vec::from_iter(text.lines().filter(is_compared)).join("\n")
        });
        println!("release {release}");
        assert_same(&upgraded, &new);
    }
}

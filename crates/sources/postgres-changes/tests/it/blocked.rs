//! Tables whose writes PostgreSQL refuses because they are published.
//!
//! Invariant: the report names a table exactly if the server refuses its update.

use postrider_servers::postgres::{Options, Version};
use postrider_source_postgres_changes::*;

use crate::support::*;

const PLAIN: &str = "CREATE TABLE t (id int CONSTRAINT pk PRIMARY KEY, n int NOT NULL, m int);
    CREATE UNIQUE INDEX by_n ON t (n) INCLUDE (m)";
/// The partition has its columns in another order, and a name that needs quotes.
const PARTED: &str = r#"CREATE TABLE t (id int NOT NULL, n int NOT NULL, m int)
        PARTITION BY LIST (id);
    CREATE TABLE middle PARTITION OF t DEFAULT PARTITION BY LIST (id);
    CREATE TABLE "a Leaf" (m int, n int NOT NULL, id int NOT NULL);
    ALTER TABLE middle ATTACH PARTITION "a Leaf" DEFAULT; CREATE UNIQUE INDEX by_id ON t (id)"#;
const STORED: &str =
    "CREATE TABLE t (id int PRIMARY KEY, m int, g int NOT NULL GENERATED ALWAYS AS (id) STORED)";
const FULL: &str = "ALTER TABLE t REPLICA IDENTITY FULL";
const BY_N: &str = "ALTER TABLE t REPLICA IDENTITY USING INDEX by_n";

/// A table, how it is published, a migration, and a word of the cause; none if updates work.
type Case = (&'static str, &'static str, &'static str, &'static str);

const CASES: [Case; 18] = [
    (PLAIN, "", "", ""),
    (PLAIN, "", "ALTER TABLE t DROP CONSTRAINT pk", "no primary key"),
    (PLAIN, "", "ALTER TABLE t DROP CONSTRAINT pk, ADD PRIMARY KEY (id) DEFERRABLE", "deferrable"),
    (PLAIN, "", "ALTER TABLE t REPLICA IDENTITY NOTHING", "NOTHING"),
    (PLAIN, "", "ALTER TABLE t REPLICA IDENTITY USING INDEX by_n; DROP INDEX by_n", "is gone"),
    (PLAIN, "(id, n)", BY_N, ""),
    (PLAIN, "(id, m)", BY_N, "does not list column \"n\""),
    (PLAIN, "(id, n, m)", FULL, "is FULL"),
    (PLAIN, "(id, m)", "ALTER TABLE t DROP CONSTRAINT pk, ADD PRIMARY KEY (n)", "does not list"),
    (PLAIN, "(id, m)", "ALTER TABLE t DROP CONSTRAINT pk", "no primary key"),
    (PLAIN, "WHERE (id > 0)", "", ""),
    (PLAIN, "WHERE (m > 0)", BY_N, "filter uses column \"m\""),
    (PLAIN, "WHERE (m > 0)", FULL, ""),
    (PARTED, "", FULL, "no primary key"),
    (PARTED, "", "ALTER TABLE t REPLICA IDENTITY USING INDEX by_id", "no primary key"),
    (PARTED, "(id) WHERE (id > 0)", "ALTER TABLE t ADD PRIMARY KEY (id)", ""),
    (PARTED, "WHERE (m > 0)", "ALTER TABLE t ADD PRIMARY KEY (id)", "filter uses column \"m\""),
    (STORED, "", FULL, ""),
];

const CASES_OF_18: [Case; 3] = [
    (PLAIN, "", "ALTER TABLE t REPLICA IDENTITY FULL, ADD v int GENERATED ALWAYS AS (1)", "\"v\""),
    (PLAIN, "", "ALTER TABLE t ADD v int GENERATED ALWAYS AS (1)", ""),
    (
        STORED,
        "",
        "ALTER PUBLICATION postrider_outbox SET (publish_generated_columns = none);
        ALTER TABLE t DROP CONSTRAINT t_pkey, ADD PRIMARY KEY (g)",
        "generated column \"g\"",
    ),
];

async fn check_cases(version: Version, cases: &[Case]) {
    let fixture = Fixture::with(Options::new(version), ITEMS).await;
    let source = fixture.open(configure([items()])).await;
    source.prepare().await.unwrap();
    let update = "UPDATE t SET m = 1; DELETE FROM t";
    for (table, member, change, cause) in cases {
        let publish = format!("ALTER PUBLICATION postrider_outbox ADD TABLE t {member}");
        fixture.sql.run(&format!("{table}; {publish}; {change}")).await;
        let case = format!("{member} {change}");
        let works = fixture.sql.client.batch_execute(update).await.is_ok();
        assert_eq!(works, cause.is_empty(), "{case}");
        // A migration's lock must not hold the report up.
        fixture.sql.run("BEGIN; LOCK t").await;
        let report = source.report().await.unwrap();
        fixture.sql.run("COMMIT").await;
        assert_eq!(report.blocked_tables.len(), usize::from(!works), "{case}: {report:?}");
        if let Some(BlockedTable { cause: found, statement, .. }) = report.blocked_tables.first() {
            assert!(found.contains(cause), "{case}: {found}");
            let attention = source.advice(&report).await.unwrap().attention;
            assert!(attention[0].contains(statement), "{attention:?}");
            fixture.sql.run(statement).await;
            fixture.sql.run(update).await;
            assert_eq!(source.report().await.unwrap().blocked_tables, [], "{case}");
        }
        fixture.sql.run("DROP TABLE t").await;
    }
}

#[tokio::test]
async fn the_report_names_each_refused_update_with_a_statement_that_mends_it() {
    check_cases(Version::V15, &CASES).await;
}

mod on_18 {
    use super::*;

    #[tokio::test]
    #[ignore = "slow"]
    async fn unpublished_generated_columns_are_a_further_cause() {
        check_cases(Version::V18, &[&CASES[..], &CASES_OF_18].concat()).await;
    }
}

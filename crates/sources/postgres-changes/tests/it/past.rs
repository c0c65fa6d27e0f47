//! What was excluded or protected stays so, and only a person publishes what was held back.

use postrider_source_postgres_changes::*;

use crate::support::*;

const PERSON: &str = "CREATE TABLE person (id int PRIMARY KEY, name text, password text);
    INSERT INTO person VALUES (1, 'Ada', 'hunter2')";
const LOGINS: &str = "CREATE TABLE login (id int PRIMARY KEY, token text) PARTITION BY RANGE (id);
    CREATE TABLE january PARTITION OF login FOR VALUES FROM (0) TO (9);
    INSERT INTO login VALUES (1, 'hunter2')";

fn everything() -> TableConfig {
    TableConfig::new("public.*")
}

async fn list_published(fixture: &Fixture) -> String {
    let names = "SELECT string_agg(tablename, ' ' ORDER BY tablename) FROM pg_publication_tables";
    fixture.sql.read(&format!("coalesce(({names}), '')")).await
}

#[tokio::test]
async fn an_excluded_table_stays_out_when_it_is_detached_or_renamed_until_an_entry_names_it() {
    let fixture = Fixture::new(&format!("{LOGINS}; {PERSON}")).await;
    let exclude = texts(&["public.login", "public.person"]);
    let source = fixture.open(configure([everything()]).exclude(exclude.clone())).await;
    source.prepare().await.unwrap();
    fixture.sql.run("ALTER TABLE login DETACH PARTITION january").await;
    fixture
        .sql
        .run("ALTER TABLE person RENAME TO people; CREATE TABLE note (id int PRIMARY KEY)")
        .await;
    approve_all(&source).await;
    assert_eq!(list_published(&fixture).await, "note");
    let advice = source.advice(&source.report().await.unwrap()).await.unwrap();
    let is_named = |name| advice.weaker.iter().any(|one| one.contains(name));
    assert!(is_named("excluded as \"public.login\"") && is_named("excluded as \"public.person\""));

    let named = configure([TableConfig::new("public.people"), everything()]).exclude(exclude);
    fixture.open(named).await.prepare().await.unwrap();
    assert_eq!(list_published(&fixture).await, "note people");
}

#[tokio::test]
async fn a_detached_partition_keeps_the_protection_of_its_table() {
    let fixture = Fixture::new(LOGINS).await;
    let login = TableConfig::new("public.login").hide(texts(&["token"]));
    let mut consumer = fixture.start(configure([login, everything()])).await;
    consumer.take(1).await;
    fixture.sql.run("ALTER TABLE login DETACH PARTITION january").await;
    approve_all(&consumer.source).await;
    let event = consumer.take(1).await.remove(0);
    assert_eq!(
        (&event["table"], event["after"].to_string()),
        (&"public.january".into(), "{\"id\":1}".into())
    );
}

#[tokio::test]
async fn a_detached_partition_stays_protected_when_the_entry_follows_a_rename() {
    let hide =
        |table, column| configure([TableConfig::new(table).hide(texts(&[column])), everything()]);
    for (rename, corrected) in [
        ("RENAME TO session", hide("public.session", "token")),
        ("RENAME token TO secret", hide("public.login", "secret")),
    ] {
        let fixture = Fixture::new(LOGINS).await;
        let mut consumer = fixture.start(hide("public.login", "token")).await;
        consumer.take(1).await;
        fixture.sql.run("ALTER TABLE login DETACH PARTITION january").await;
        approve_all(&consumer.source).await;
        consumer.take(1).await;
        consumer.kill();
        fixture.sql.run(&format!("ALTER TABLE login {rename}")).await;
        consumer.source.replace_tables(corrected.tables).await.unwrap();
        fixture.sql.run("INSERT INTO january VALUES (2, 'hunter2')").await;
        assert_eq!(consumer.take(1).await[0]["after"].to_string(), "{\"id\":2}");
    }
}

#[tokio::test]
async fn a_published_table_that_was_excluded_stays_out_when_it_is_renamed() {
    let fixture = Fixture::new(&format!("{PERSON}; CREATE TABLE note (id int PRIMARY KEY)")).await;
    let mut consumer = fixture.start(configure([everything()])).await;
    consumer.take(1).await;
    consumer.finish_snapshots().await;
    consumer.kill();
    let tables = configure([everything()]).tables;
    consumer.source.replace_tables_and_exclude(tables, texts(&["public.person"])).await.unwrap();
    fixture.sql.run("ALTER TABLE person RENAME TO people; UPDATE people SET name = 'Grace'").await;
    fixture.sql.run("INSERT INTO note VALUES (7)").await;
    assert_eq!(consumer.take(1).await[0]["table"], "public.note");
}

#[tokio::test]
async fn only_a_person_publishes_a_copy_and_hears_of_its_columns_first() {
    let fixture = Fixture::new(PERSON).await;
    let person = TableConfig::new("public.person").columns(texts(&["name"]));
    let source = fixture.open(configure([person, everything()])).await;
    source.prepare_unattended().await.unwrap();
    let copy = "CREATE TABLE note (id int PRIMARY KEY);
        CREATE TABLE person_new (LIKE person INCLUDING ALL, locale text)";
    fixture.sql.run(copy).await;
    source.prepare_unattended().await.unwrap();
    source.prepare().await.unwrap();
    assert_eq!(list_published(&fixture).await, "person");
    let named = std::sync::Mutex::new(String::new());
    source.approve(&texts(&["*"]), &|text| named.lock().unwrap().push_str(&text)).await.unwrap();
    let named = named.into_inner().unwrap();
    assert!(named.contains("person_new") && named.contains("password"), "{named}");
    assert_eq!(list_published(&fixture).await, "note person person_new");
}

#[tokio::test]
async fn the_remedy_for_a_copy_begins_with_its_protection() {
    let fixture = Fixture::new(PERSON).await;
    let person = TableConfig::new("public.person").hide(texts(&["password"]));
    let source = fixture.open(configure([person, everything()])).await;
    source.prepare().await.unwrap();
    fixture.sql.run("CREATE TABLE person_old (LIKE person INCLUDING ALL)").await;
    let report = source.report().await.unwrap();
    let [copy] = &report.uncaptured_tables[..] else { panic!("{report:?}") };
    let (problem, remedy) = copy.problem.split_once("; ").unwrap();
    assert!(problem.contains("may hold protected") && problem.contains("password"), "{problem}");
    assert!(remedy.starts_with("if it does, first add the table to `exclude`"), "{remedy}");
    let attention = source.advice(&report).await.unwrap().attention;
    assert!(attention.contains(&copy.problem), "{attention:?}");
}

#[tokio::test]
async fn the_work_tables_of_pg_repack_are_never_captured() {
    // The extension itself need not be installed on this machine.
    let pretend = "UPDATE pg_extension SET extname = 'pg_repack' WHERE extname = 'plpgsql'";
    let tables = "CREATE SCHEMA repack; CREATE TABLE repack.log_1 (id int)";
    let fixture = Fixture::new(&format!("{PERSON}; {tables}; {pretend}")).await;
    fixture.open(configure([TableConfig::new("*.*")])).await.prepare().await.unwrap();
    assert_eq!(list_published(&fixture).await, "person");
}

#[tokio::test]
async fn a_table_that_gains_a_key_loses_no_delete() {
    let fixture = Fixture::new("CREATE TABLE tag (id int)").await;
    fixture.publish_inserts("public.tag").await;
    let mut consumer = fixture.start(configure([everything()]).capture_new_tables(false)).await;
    consumer.finish_snapshots().await;
    fixture.sql.run("ALTER TABLE tag ADD PRIMARY KEY (id); INSERT INTO tag VALUES (1), (2)").await;
    while consumer.replica.len() < 2 {
        consumer.step().await.unwrap();
    }
    consumer.finish_snapshots().await;
    fixture.sql.run("DELETE FROM tag WHERE id = 2").await;
    consumer.source.prepare().await.unwrap();
    let rows = fixture.read_rows("tag").await;
    while consumer.replica != rows {
        consumer.step().await.unwrap();
    }
}

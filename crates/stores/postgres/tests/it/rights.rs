//! Every statement on every object as every part, compared with the table in the guide.

use postrider_servers::postgres::Version;
use tokio_postgres::Client;

use crate::support::{Fixture, on_both_versions};

on_both_versions! {
    the_guide_shows_exactly_what_each_part_may_do
}

pub(crate) const ATTEMPTS: &str = include_str!("sql/attempts.sql");
const GUIDE: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/postgres-rights.md");
const TABLE_HEAD: &str = "| part | may | on |\n|---|---|---|\n";

/// A call that fails for its arguments was allowed. Any other statement must succeed or be denied;
/// otherwise its SQLSTATE shows in the table.
const RENDER: &str = "WITH tried AS MATERIALIZED (TABLE attempt), allowed AS (
        SELECT part, object, string_agg(DISTINCT (verb || CASE WHEN state = 'DONE0' OR verb = 'call'
            THEN '' ELSE ' ' || state END) COLLATE \"C\", ', ') AS verbs
        FROM tried WHERE state <> '42501' GROUP BY 1, 2
    ), shared AS (
        SELECT string_agg(part, ', ' ORDER BY part) AS parts, verbs, object
        FROM allowed GROUP BY 2, 3)
    SELECT format(E'| %s | %s | `%s` |\\n', parts, verbs,
            string_agg(object, '`, `' ORDER BY object)),
        (SELECT count(*) FROM tried)
    FROM shared GROUP BY parts, verbs ORDER BY parts, verbs";

async fn render_rights(client: &Client) -> String {
    client.batch_execute(ATTEMPTS).await.expect("prepare the attempts");
    let rows = client.query(RENDER, &[]).await.expect("run the attempts");
    let tried: i64 = rows[0].get(1);
    assert!(tried > 5_000, "only {tried} attempts");
    rows.iter().map(|row| row.get::<_, &str>(0)).collect()
}

async fn the_guide_shows_exactly_what_each_part_may_do(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let found = render_rights(&fixture.connect().await).await;
    let guide = std::fs::read_to_string(GUIDE).expect("read the guide");
    let (text, shown) = guide.split_once(TABLE_HEAD).expect("the guide ends with the table");
    if std::env::var_os("POSTRIDER_REWRITE_PAGES").is_some() {
        std::fs::write(GUIDE, format!("{text}{TABLE_HEAD}{found}")).expect("write the guide");
    } else {
        assert!(shown == found, "if intended, run with POSTRIDER_REWRITE_PAGES=1:\n{found}");
    }
}

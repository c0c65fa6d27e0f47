//! Plans which tables the source's two publications should hold, and checks that they do. One
//! publication has all operations, the other only inserts and truncates.
//!
//! Invariant: no plan makes an update or a delete of the application fail, and no plan changes a
//! publication that Postrider has not made for this outbox.

pub(crate) mod blocked;
pub(crate) mod capture;
pub(crate) mod comparison;
pub(crate) mod held_back;
pub(crate) mod init;
pub(crate) mod key_advice;
pub(crate) mod matched;
pub(crate) mod member;
pub(crate) mod plan;
pub(crate) mod remedy;
pub(crate) mod remove;
pub(crate) mod script;
pub(crate) mod selection;

use postrider_core::{Error, Result};
use postrider_postgres_session::{Param, ReadCell, only_row, quote_identifier};
use postrider_store_postgres::tables::Names;
use tokio_postgres::types::Type;

use crate::codes;
use crate::config::PartitionName;
use crate::shared::{RuleContext, SharedState};

/// Ends the publications' stored comment once any table's filter applies in the relay alone.
const COMMENT_SUFFIX: &str = "; the relay applies filters";

/// For each of the publications `$1`, reads whether it exists, its comment, and whether it has our
/// options. Only the first publication has updates and deletes. `$2` is
/// `publish_via_partition_root`.
const PUBLICATIONS: &str = "SELECT p.oid IS NOT NULL, obj_description(p.oid, 'pg_publication'),
        coalesce(p.pubinsert AND p.pubtruncate AND p.pubupdate = (g.n = 1)
            AND p.pubdelete = (g.n = 1) AND p.pubviaroot = $2
            AND coalesce(to_jsonb(p) ->> 'pubgencols', 's') = 's', false),
        current_setting('server_version_num')::integer, current_setting('wal_level')
    FROM unnest($1::text[]) WITH ORDINALITY AS g (name, n)
    LEFT JOIN pg_publication AS p ON p.pubname = g.name ORDER BY g.n";

struct PublicationInfo {
    exists: bool,
    /// Whether the comment ends with [`COMMENT_SUFFIX`].
    has_relay_filters: bool,
    has_options: bool,
    version: i32,
    wal_level: String,
}

fn format_comment(names: &Names) -> String {
    format!(
        "Made by postrider init for {}.{}",
        quote_identifier(names.schema()),
        quote_identifier(names.outbox())
    )
}

/// Refuses publications that are missing or would leave changes out.
pub(crate) async fn check(shared: &SharedState) -> Result<()> {
    let found = read_publications(&shared.with_rules(&shared.rules())).await?;
    for (name, found) in shared.config.list_publications().iter().zip(&found) {
        if found.wal_level != "logical" {
            return Err(Error::permanent(format!("the server's wal_level is {}", found.wal_level))
                .with_remedy(
                    "set it to logical in your provider's server parameters, or as a \
                 superuser run ALTER SYSTEM SET wal_level = logical and restart the server",
                )
                .with_code(codes::WAL_LEVEL));
        }
        if !found.has_options {
            return Err(Error::permanent(format!(
                "publication {} is missing or has different options",
                quote_identifier(name)
            ))
            .with_remedy("run postrider init as the tables' owner")
            .with_code(codes::TABLES_PUBLICATIONS));
        }
    }
    Ok(())
}

async fn read_publications(context: &RuleContext<'_>) -> Result<Vec<PublicationInfo>> {
    let names = context.config.list_publications();
    let comment = format_comment(context.names);
    let params: [Param<'_>; 2] = [
        (&&names[..], Type::TEXT_ARRAY),
        (&(context.config.partition_name == PartitionName::Root), Type::BOOL),
    ];
    let rows = context.connections.query("check the publications", PUBLICATIONS, &params).await?;
    only_row(&rows)?;
    let mut all = Vec::new();
    for (row, name) in rows.iter().zip(&names) {
        let suffix = row.cell::<Option<&str>>(1)?.and_then(|text| text.strip_prefix(&comment));
        let found = PublicationInfo {
            exists: row.cell(0)?,
            has_relay_filters: suffix == Some(COMMENT_SUFFIX),
            has_options: row.cell(2)?,
            version: row.cell(3)?,
            wal_level: row.cell(4)?,
        };
        if found.exists && !found.has_relay_filters && suffix != Some("") {
            return Err(Error::permanent(format!(
                "publication {} was not created for this source",
                quote_identifier(name)
            ))
            .with_remedy("set publication to another name")
            .with_code(codes::TABLES_PUBLICATIONS));
        }
        all.push(found);
    }
    Ok(all)
}

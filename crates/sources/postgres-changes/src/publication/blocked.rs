//! Finds the tables whose updates and deletes PostgreSQL refuses because of our publications.
//!
//! Invariant: the check reads only the catalog and locks no table. After a remedy, the writes
//! succeed.

use postrider_core::{Notice, Result};
use postrider_postgres_session::Param;
use serde::Deserialize;
use tokio_postgres::types::Type;

use crate::catalog::{parse_row, tree};
use crate::codes;
use crate::shared::SharedState;

/// Lists the tables and partitions whose updates or deletes the publications `$1` send, except
/// those that have a replica identity and no column list, row filter or unpublished generated
/// column. The server checks each partition's own replica identity against the column list and the
/// filter of the published table. `to_jsonb` reads catalog columns that older servers lack.
const SUSPECTS: &str = concat!(
    "SELECT json_build_object('name', n.nspname || '.' || k.relname,
        'quoted', format('%I.%I', n.nspname, k.relname), 'identity', k.relreplident::text,
        'member', c.oid::regclass::text, 'member_identity', c.relreplident::text,
        'publication', quote_ident(p.pubname),
        'indexes', ARRAY(SELECT json_build_object('name', quote_ident(x.relname),
                'is_primary', i.indisprimary, 'is_chosen', i.indisreplident,
                'is_members', EXISTS (SELECT FROM pg_index AS o WHERE o.indrelid = c.oid
                    AND o.indisreplident AND o.indexrelid = pg_partition_root(i.indexrelid)),
                'columns', ARRAY(SELECT a.attname FROM pg_attribute AS a WHERE a.attrelid = k.oid
                    AND a.attnum = ANY ((i.indkey::smallint[])[:i.indnkeyatts - 1])))
            FROM pg_index AS i JOIN pg_class AS x ON x.oid = i.indexrelid
            WHERE i.indrelid = k.oid AND i.indisunique AND i.indisvalid AND i.indimmediate
                AND i.indpred IS NULL),
        'listed', (SELECT array_agg(a.attname) FROM pg_attribute AS a
            WHERE a.attrelid = c.oid AND m.columns @> to_jsonb(a.attnum)),
        'filtered', ARRAY(SELECT coalesce(a.attname, '*')
            FROM regexp_matches(m.filter, ':varattno ([0-9]+)', 'g') AS v
            LEFT JOIN pg_attribute AS a ON a.attrelid = c.oid AND a.attnum = v[1]::integer),
        'generated', g.names)::text
    FROM pg_publication AS p JOIN pg_publication_rel AS r ON r.prpubid = p.oid
    JOIN pg_class AS c ON c.oid = r.prrelid
    JOIN LATERAL ",
    tree!(),
    " AS k ON k.relkind = 'r' AND k.relpersistence = 'p'
    JOIN pg_namespace AS n ON n.oid = k.relnamespace
    CROSS JOIN LATERAL (SELECT nullif(to_jsonb(r) -> 'prattrs', 'null') AS columns,
        to_jsonb(r) ->> 'prqual' AS filter, to_jsonb(p) ->> 'pubgencols' AS generated) AS m
    CROSS JOIN LATERAL (SELECT coalesce(array_agg(a.attname), '{}') AS names FROM pg_attribute AS a
        WHERE m.generated IS NOT NULL AND a.attrelid = k.oid AND NOT a.attisdropped
            AND (a.attgenerated = 'v' OR a.attgenerated = 's' AND m.generated <> 's')) AS g
    WHERE p.pubname = ANY ($1) AND (p.pubupdate OR p.pubdelete)
        AND (m.columns IS NOT NULL OR m.filter IS NOT NULL OR g.names <> '{}'
            OR k.relreplident <> 'f' AND NOT EXISTS (SELECT FROM pg_index AS i
                WHERE i.indrelid = k.oid AND i.indisvalid AND i.indimmediate AND CASE k.relreplident
                    WHEN 'd' THEN i.indisprimary WHEN 'i' THEN i.indisreplident END))
    ORDER BY n.nspname, k.relname"
);

/// A table or partition whose updates and deletes fail because it is published.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BlockedTable {
    /// The schema and the table, without quotes.
    pub table: String,
    /// Which of PostgreSQL's rules the table breaks.
    pub cause: String,
    /// The SQL statement after which the writes succeed.
    pub statement: String,
    /// Whether `statement` takes the table out of the publication, because nothing else helps.
    pub ends_capture: bool,
}

impl BlockedTable {
    pub(crate) fn describe(&self) -> Notice {
        let Self { table, cause, statement, ends_capture } = self;
        let rest = if *ends_capture {
            ", which ends the table's capture, and then run postrider init"
        } else {
            ""
        };
        codes::TABLES_BLOCKED
            .notice(format!(
                "PostgreSQL refuses updates and deletes of the published table {table:?}, because \
                 {cause}"
            ))
            .with_remedy(format!("as the owner, run {statement}{rest}"))
    }
}

/// One row of [`SUSPECTS`].
#[derive(Deserialize)]
struct Suspect {
    name: String,
    quoted: String,
    /// The letter in `pg_class.relreplident`.
    identity: char,
    /// The table that the publication lists: this table, or the partitioned table above it.
    member: String,
    member_identity: char,
    publication: String,
    /// The indexes that could be the table's replica identity.
    indexes: Vec<UniqueIndex>,
    /// The publication's column list.
    listed: Option<Vec<String>>,
    /// The columns in the publication's filter.
    filtered: Vec<String>,
    /// The generated columns that are not published. Empty before version 18, where they do not
    /// block writes.
    generated: Vec<String>,
}

#[derive(Deserialize)]
struct UniqueIndex {
    name: String,
    is_primary: bool,
    /// Whether `REPLICA IDENTITY USING INDEX` has named this index.
    is_chosen: bool,
    /// Whether this index is a partition of the index that is the partitioned table's replica
    /// identity.
    is_members: bool,
    columns: Vec<String>,
}

#[derive(Clone, Copy)]
enum Identity<'a> {
    Full,
    Index(&'a UniqueIndex),
}

impl Suspect {
    fn find_index(&self, is_wanted: impl Fn(&UniqueIndex) -> bool) -> Option<Identity<'_>> {
        self.indexes.iter().find(|index| is_wanted(index)).map(Identity::Index)
    }

    /// Returns why the server would refuse an update under this identity.
    fn find_cause(&self, identity: Identity<'_>) -> Option<String> {
        let Identity::Index(UniqueIndex { columns, .. }) = identity else {
            if self.listed.is_some() {
                return Some(
                    "the publication lists its columns, and its replica identity is FULL".into(),
                );
            }
            return self.generated.first().map(|name| describe_generated(name));
        };
        if let Some(name) = self.filtered.iter().find(|name| !columns.contains(name)) {
            return Some(format!(
                "the publication's filter uses column {name:?}, which is not in its replica \
                 identity"
            ));
        }
        let Some(listed) = &self.listed else {
            let generated = columns.iter().find(|name| self.generated.contains(name));
            return generated.map(|name| describe_generated(name));
        };
        columns.iter().find(|name| !listed.contains(name)).map(|name| {
            format!("the publication does not list column {name:?} of its replica identity")
        })
    }

    fn to_blocked_table(&self) -> Option<BlockedTable> {
        let primary = self.find_index(|index| index.is_primary);
        let present = match self.identity {
            'f' => Ok(Identity::Full),
            'd' => primary.ok_or("it has no primary key, or only a deferrable one"),
            'i' => self
                .find_index(|index| index.is_chosen)
                .ok_or("the index of its replica identity is gone or invalid"),
            _ => Err("its replica identity is NOTHING"),
        };
        let cause = match present {
            Ok(identity) => self.find_cause(identity)?,
            Err(cause) => cause.to_owned(),
        };
        // A partition should have the same replica identity as its partitioned table.
        let inherited = match self.member_identity {
            'f' => Some(Identity::Full),
            _ => self.find_index(|index| index.is_members),
        };
        let mut choices = [inherited, primary, Some(Identity::Full)].into_iter().flatten();
        let choice = choices.find(|identity| self.find_cause(*identity).is_none());
        let alter = format!("ALTER TABLE {} REPLICA IDENTITY", self.quoted);
        let statement = match choice {
            Some(Identity::Full) => format!("{alter} FULL"),
            Some(Identity::Index(index)) if index.is_members => {
                format!("{alter} USING INDEX {}", index.name)
            }
            Some(Identity::Index(_)) => format!("{alter} DEFAULT"),
            None => {
                format!("ALTER PUBLICATION {} DROP TABLE ONLY {}", self.publication, self.member)
            }
        };
        let table = self.name.clone();
        Some(BlockedTable { table, cause, statement, ends_capture: choice.is_none() })
    }
}

fn describe_generated(name: &str) -> String {
    format!("its replica identity has the generated column {name:?}, which is not published")
}

pub(crate) async fn list_blocked(shared: &SharedState) -> Result<Vec<BlockedTable>> {
    let publications = shared.config.list_publications();
    let params: [Param<'_>; 1] = [(&&publications[..], Type::TEXT_ARRAY)];
    let connections = shared.store.connections();
    let rows = connections.query("check the replica identities", SUSPECTS, &params).await?;
    let suspects = rows.iter().map(parse_row).collect::<Result<Vec<Suspect>>>()?;
    Ok(suspects.iter().filter_map(Suspect::to_blocked_table).collect())
}

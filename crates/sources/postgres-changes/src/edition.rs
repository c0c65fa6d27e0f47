//! Finds the value of the setting `edition`, which says which set of rules decides a source's
//! tables, topics, keys and hashes.
//!
//! Consumers depend on all four, so a source keeps the edition that it started with until its
//! owner sets `edition`. A source of edition 1 or 2 may have no stored edition.
//!
//! Invariant: the edition is stored before this program rewrites any table's state, because
//! without it only the format of that state tells the edition.

use hmac::{Hmac, KeyInit, Mac};
use postrider_core::{Error, Result, Secret};
use postrider_postgres_session::{ReadCell, only_row, quote_literal};
use postrider_store_postgres::tables::{Database, Names};
use serde::{Deserialize, Serialize};
use sha2::Sha256;

use crate::catalog::history::{can_read, has_records};
use crate::catalog::parse_row;
use crate::codes;
use crate::shared::RuleContext;

const FIRST: u64 = 1;
const SECOND: u64 = 2;
const LATEST: u64 = 3;
const ACTION: &str = "read the source's edition";

const LOAD: &str = "SELECT s.state::text FROM {schema}.change_setup AS s
    WHERE s.outbox = {outbox_text} AND s.kind = 'edition' AND s.relation = 0";

/// Returns whether a captured table's state has the first format, whether one has a later format,
/// and each `TableSchema::form` in the first format. Only that format lacks `lists`, and it implies
/// edition 1. The statement locks no row.
const DETECT: &str = "SELECT coalesce(bool_or(t.is_first), false),
        coalesce(bool_or(NOT t.is_first), false),
        coalesce(array_agg(DISTINCT t.form) FILTER (WHERE t.is_first AND t.form <> ''), '{}')
    FROM (SELECT s.state -> 'lists' IS NULL AS is_first, s.state -> 'schema' ->> 'form' AS form
        FROM {schema}.change_state AS s
        WHERE s.outbox = {outbox_text} AND s.state ->> 'membership' IS NOT NULL) AS t";

/// Stores the edition, and locks only its row. It does nothing if Postrider's tables don't exist
/// yet, because a script may run before they are created.
const STORE: &str = "DO $do$
BEGIN
    IF EXISTS (SELECT FROM pg_class
        WHERE relnamespace = to_regnamespace({schema_ident_text}) AND relname = 'change_setup')
    THEN
        INSERT INTO {schema}.change_setup (outbox, kind, relation, state)
        VALUES ({outbox_text}, 'edition', 0, current_setting('postrider.edition')::json)
        ON CONFLICT (outbox, kind, relation) DO UPDATE SET state = excluded.state;
    END IF;
END
$do$";

/// Stores the edition unless one is stored, and locks only its row.
const STORE_IF_MISSING: &str = "INSERT INTO {schema}.change_setup (outbox, kind, relation, state)
    VALUES ({outbox_text}, 'edition', 0, $1::json) ON CONFLICT DO NOTHING";

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Edition {
    number: u64,
    /// Each `TableSchema::form` of a state in the first format. Such a text includes a fingerprint
    /// of the key with which columns were hashed.
    forms: Vec<String>,
    /// The edition that is stored in the database. The settings may overrule it.
    #[serde(skip)]
    stored: Option<u64>,
}

impl Edition {
    /// Returns the edition of the settings, or else the stored edition, or else the edition that
    /// the format of the tables' state implies.
    ///
    /// # Errors
    /// `Permanent` if the sinks' states imply different editions and the settings name no edition.
    pub(crate) async fn read(context: &RuleContext<'_>) -> Result<Self> {
        let RuleContext { connections, names, config, .. } = *context;
        if has_records(connections, names).await?
            && let Some(row) = connections.query(ACTION, &names.fill(LOAD), &[]).await?.first()
        {
            let Self { number, forms, .. } = parse_row(row)?;
            let stored = Some(number);
            return Ok(Self { number: config.edition.unwrap_or(number), forms, stored });
        }
        let mut edition = Self { number: config.edition.unwrap_or(LATEST), ..Self::default() };
        if can_read(connections, names, "change_state").await? {
            let rows = connections.query(ACTION, &names.fill(DETECT), &[]).await?;
            let row = only_row(&rows)?;
            edition.forms = row.cell(2)?;
            if config.edition.is_none() && row.cell(0)? {
                if row.cell(1)? {
                    return Err(describe_mixed_sinks());
                }
                edition.number = FIRST;
            } else if config.edition.is_none() && row.cell(1)? {
                // Edition 3 is always stored, so a later format without an edition implies 2.
                edition.number = SECOND;
            }
        }
        Ok(edition)
    }

    /// Returns whether this is the first edition. In it, a child table needs its own
    /// `[[source.table]]` rule, topics contain names unchanged, and only the replica identity or
    /// the primary key gives a key.
    pub(crate) fn is_first(&self) -> bool {
        self.number == FIRST
    }

    /// Returns whether keys have Debezium's column defaults and its JSON escapes.
    pub(crate) fn has_exact_keys(&self) -> bool {
        self.number > SECOND
    }

    fn to_json(&self) -> String {
        serde_json::to_string(self).expect("a number and texts")
    }

    /// Returns the statements by which `init` stores the edition; none if it is stored already.
    /// They must run in one transaction.
    pub(crate) fn format_store(&self, names: &Names) -> Vec<String> {
        if self.stored == Some(self.number) {
            return Vec::new();
        }
        let text = quote_literal(&self.to_json());
        vec![format!("SET LOCAL postrider.edition = {text}"), names.fill(STORE)]
    }

    /// Stores the edition if `init` has not, as after an upgrade by a migration tool.
    pub(crate) async fn store_if_missing(&self, store: &Database) -> Result<()> {
        if self.stored.is_none() {
            let params = [(&self.to_json() as _, tokio_postgres::types::Type::TEXT)];
            store.query("store the edition", STORE_IF_MISSING, &params).await?;
        }
        Ok(())
    }

    /// Returns the hasher for a secret. If a fingerprint in `forms` shows that the hash key was
    /// the secret's verbatim text, which can differ from `Secret::expose`, that text stays the key.
    /// So the hashes in events stay the same.
    pub(crate) fn create_hasher(&self, secret: &Secret) -> Option<Hmac<Sha256>> {
        let create = |key: &str| Hmac::<Sha256>::new_from_slice(key.as_bytes()).ok();
        let was_used = |hasher: &Hmac<Sha256>| {
            let fingerprint = format_fingerprint(Some(hasher));
            self.forms.iter().any(|form| form.contains(&fingerprint))
        };
        secret.expose_verbatim().and_then(create).filter(was_used).or(create(secret.expose()))
    }
}

/// Returns a short fingerprint of the key with which columns are hashed. It is stored in
/// `TableSchema::form`, where it reveals a change of `hash_secret`.
pub(crate) fn format_fingerprint(hasher: Option<&Hmac<Sha256>>) -> String {
    let hash = hasher.map(|hasher| hasher.clone().finalize().into_bytes()[..4].to_vec());
    format!("{:02x?}", hash.unwrap_or_default())
}

fn describe_mixed_sinks() -> Error {
    Error::permanent(
        "edition: some sinks of this source last ran with edition 1, and the others with edition \
         2, so they have had different tables, topics or keys",
    )
    .with_remedy(
        "in [source], set edition = 1 or edition = 2; see \
         docs/upgrade.md#data-from-earlier-releases",
    )
    .with_key("edition")
    .with_code(codes::TABLES_ENTRY)
}

//! The prerequisites for reading the log, which `init` creates and `run` checks.

use postrider_core::{Error, ErrorKind, Notice, Result};
use postrider_postgres_replication::Walsender;
use postrider_postgres_session::log::{SlotState, read_slot_state};
use postrider_postgres_session::{ReadCell, only_row};
use postrider_store_postgres::tables::{build_names, check_relay_rights};
use postrider_store_postgres::{PostgresConfig, schema_sql};

use crate::shared::Wal;
use crate::slot::publication_sql;
use crate::{PostgresWal, WalConfig, codes};

/// Lists the outbox's UNLOGGED tables, whose rows never reach the log.
pub(crate) const UNLOGGED: &str =
    "(SELECT string_agg(c.oid::regclass::text, ', ' ORDER BY c.relname)
        FROM pg_class AS c WHERE c.relpersistence = 'u'
            AND c.oid IN (SELECT {schema}.log_table({outbox_text}) UNION ALL
                SELECT p.relid FROM pg_partition_tree({schema}.log_table({outbox_text})) AS p))";
/// Whether the server has room for one more replication slot.
const ROOM: &str = "(SELECT count(*) FROM pg_replication_slots)
    < current_setting('max_replication_slots')::integer";

/// Returns the SQL that creates an outbox that is read from the log: [`schema_sql`] and the
/// publication. The owner can review it and run it by hand.
///
/// # Errors
/// `Permanent` for invalid options.
pub(crate) fn wal_schema_sql(options: &PostgresConfig, wal: &WalConfig) -> Result<String> {
    Ok(format!("{}\n{};\n", schema_sql(options), format_publication(options, wal)?))
}

/// Returns the statement that creates the outbox's publication.
pub(crate) fn format_publication(options: &PostgresConfig, wal: &WalConfig) -> Result<String> {
    let names = build_names(options);
    let wal = wal.clone().validate(names.outbox())?;
    let table = wal.messages.is_none().then(|| names.fill("{schema}.{outbox}"));
    Ok(publication_sql(&wal.publication, table.as_deref()))
}

impl WalConfig {
    /// Validates the options for this outbox without connecting.
    ///
    /// # Errors
    /// `Permanent`, naming the option.
    pub fn check(&self, outbox: &str) -> Result<()> {
        self.clone().validate(outbox).map(drop)
    }
}

impl PostgresWal {
    /// Returns the slot's name. A default name depends on the database: it lacks its suffix until
    /// [`prepare`](Self::prepare), [`ready`](Self::ready), [`report`](Self::report) or a reader has
    /// asked the database.
    pub fn slot(&self) -> &str {
        self.wal.slot.as_str()
    }

    /// Returns the publication's name.
    pub fn publication(&self) -> &str {
        &self.wal.options.publication
    }

    /// Creates the publication unless it exists. The role must own the outbox, and needs CREATE on
    /// the database. The first reader creates the slot.
    ///
    /// # Errors
    /// `Permanent` with the remedy if the publication can't be created, or exists and would leave
    /// out events; `Transient` when the database can't be reached.
    pub async fn prepare(&self) -> Result<()> {
        self.wal.check_logged().await?;
        self.wal.ensure_publication().await?;
        self.wal.slot.choose(&self.wal.store).await?;
        self.mirrors.check_access(&self.wal).await
    }

    /// Checks that the log can be read: the server's settings, the publication, the privileges, and
    /// room for a connection and a slot. The slot's name must not belong to another program. If
    /// there are mirrors, it creates their tables, and at least one must be writable. A slot that
    /// is missing, lost or in use is not an error.
    ///
    /// # Errors
    /// `Permanent` with the remedy for what is missing; `Transient` when the database can't be
    /// reached, or has no room at this moment; `Unsupported` for somebody else's slot.
    ///
    /// # Cancellation
    /// Safe: it changes nothing but the mirrors' tables.
    pub async fn ready(&self) -> Result<()> {
        let connections = self.wal.store.connections();
        let room = self.wal.check_logged().await?;
        check_relay_rights(connections, self.wal.store.names()).await?;
        self.wal.check_publication().await?;
        if let Some(adopted) = self.wal.load_adopted().await? {
            adopted.check(&self.wal.store, self.publication()).await?;
        }
        let slot = self.wal.slot.choose(&self.wal.store).await?;
        match read_slot_state(connections, slot).await? {
            SlotState::Foreign(why) => {
                return Err(why.to_error(ErrorKind::Unsupported).with_code(codes::SLOT_FOREIGN));
            }
            SlotState::Missing if !room => {
                return Err(Error::permanent("all replication slots of the server are in use")
                    .with_remedy(
                        "raise max_replication_slots and restart the server, or have the owner of \
                         an unused slot remove it (SELECT * FROM pg_replication_slots)",
                    )
                    .with_code(codes::SLOT_ROOM));
            }
            _ => {}
        }
        // This checks that a replication connection can be opened, also beside that of a running
        // relay.
        Walsender::connect(connections.hosts()).await.map(drop)?;
        self.mirrors.check_access(&self.wal).await
    }
}

impl Wal {
    /// Fails if a table of the outbox is UNLOGGED. Returns whether the server has room for another
    /// slot.
    async fn check_logged(&self) -> Result<bool> {
        let sql = format!("SELECT {UNLOGGED}, {ROOM}");
        let rows = self.store.query("check the outbox", &sql, &[]).await?;
        let row = only_row(&rows)?;
        match row.cell::<Option<&str>>(0)? {
            None => row.cell(1),
            Some(tables) => Err(describe_unlogged(tables).to_error(ErrorKind::Permanent)),
        }
    }
}

pub(crate) fn describe_unlogged(tables: &str) -> Notice {
    codes::WAL_UNLOGGED
        .notice(format!(
            "events in {tables} are not written to the log, because these tables are UNLOGGED"
        ))
        .with_remedy("run ALTER TABLE … SET LOGGED for each")
}

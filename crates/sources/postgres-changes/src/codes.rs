//! The [codes](postrider_core::Code) of this adapter's errors and notices.

pub(crate) use postrider_postgres_connect::codes::*;

postrider_core::codes! {
    /// The codes of table changes.
    CHANGES {
        Log Problem TABLES_PUBLICATIONS "tables.publications"
            "the server sends only the tables of this source's own publications"
            or "run postrider init, with another `publication` if the name is taken";
        Advice Problem TABLES_ENTRY "tables.entry"
            "postrider init can't add the tables to the publication while a [[source.table]] entry \
                does not match its table"
            or "correct the entry or the table, then run postrider init";
        Advice Problem TABLES_PRIVACY "tables.privacy"
            "a column or row that an entry protects could be sent, so init and reload refuse the \
                file, and a relay does not send the table"
            or "correct the entry's names, or the order of the entries";
        Advice Problem TABLES_STORED "tables.stored"
            "a relay waits while its [[source.table]] entries would send more than those that the \
                last init or reload stored"
            or "run postrider init and postrider reload with the right file";
        Advice Problem TABLES_UNAPPROVED "tables.unapproved"
            "the file protects data, so a column that nobody has approved is not sent"
            or "if the column is private, hide it; otherwise run postrider init --approve TABLE";
        Advice Warning TABLES_IDLE "tables.idle" "the entry or name applies to nothing"
            or "check its spelling and its place in the file, or remove it";
        Advice Problem TABLES_UNPUBLISHED "tables.unpublished" "the table's changes are not sent"
            or "if the table holds private data, exclude it or protect that data first; then run \
                postrider init --approve TABLE as the table's owner";
        Advice Problem TABLES_BLOCKED "tables.blocked"
            "the application's updates and deletes of the table fail"
            or "as the table's owner, give it a replica identity whose columns are published";
        Advice Warning TABLES_STALE "tables.stale"
            "a consumer's copy of the table is wrong until its next snapshot"
            or "run postrider snapshot for the table";
        Advice Problem TABLES_SLOT "tables.slot"
            "the sink lacks some changes until a new snapshot of the tables is complete"
            or "set snapshot = \"when_needed\" and restart the relay";
        Advice Problem SNAPSHOT_STUCK "snapshot.stuck" "the sink lacks rows of the table"
            => "correct the reported cause; the relay then resumes by itself";
        Advice Warning SNAPSHOT_RIGHTS "snapshot.rights" "a snapshot of the table would fail"
            or "grant the role SELECT on the table, and BYPASSRLS if it has row security";
        Advice Warning TABLES_IDENTITY "tables.identity"
            "the log lacks the old row values that updates and deletes need"
            or "set the table's replica identity, then run postrider init";
        Advice Warning TABLES_SKIPPED "tables.skipped"
            "a table or column that an entry matches is not sent"
            or "correct the reported cause, or name it in `exclude` or `hide`";
        Advice Note TABLES_LIMITS "tables.limits"
            "the reported limit applies to this table; consider it before you change the table's \
                columns or partitions"
            or "no action is needed if the application accepts this limit";
        Progress Problem SLOT_STRAY "slot.stray"
            "the log grows until the slot is lost or the disk is full"
            or "if the sink is no longer used, run postrider consumers remove";
    }
}

//! The [codes](postrider_core::Code) of this adapter's errors and notices.

pub(crate) use postrider_postgres_connect::codes::*;

postrider_core::codes! {
    /// The codes of an outbox that is read from the log.
    WAL {
        Log Problem WAL_UNLOGGED "wal.unlogged" "rows of an unlogged table never reach the log"
            or "run ALTER TABLE … SET LOGGED for each such table";
        Log Problem WAL_COLUMNS "wal.columns"
            "the relay cannot turn the adopted table's rows into events"
            or "call adopt_table with a mapping that fits the table";
        Log Problem PUBLICATION_MISSING "publication.missing"
            "the server sends only the tables that are in a publication"
            or "run postrider init as the outbox's owner";
        Log Problem PUBLICATION_TABLE "publication.table"
            "the server sends only the tables that are in a publication"
            or "add the outbox to the publication";
        Log Problem PUBLICATION_INSERTS "publication.inserts"
            "each event is an inserted row, so the publication must include inserts"
            or "set publish = 'insert' on the publication";
        Log Problem PUBLICATION_ROOT "publication.root"
            "the relay does not recognise rows that are published under the names of the outbox's \
                segments" or "set publish_via_partition_root = true on the publication";
        Log Problem PUBLICATION_FILTER "publication.filter"
            "the relay would miss events, or parts of them"
            or "publish the outbox without a WHERE or a column list";
        Log Problem SLOT_FOREIGN "slot.foreign" "another program's slot has the same name"
            or "set `slot` to another name";
        Advice Problem SLOT_LOST "slot.lost"
            "events wait for a catch-up from the table; `messages` are lost"
            => "start postrider run with recover = \"auto\", the default: it creates a new slot; \
                for `messages`, see docs/stores/postgres-slots.md";
        Advice Problem SLOT_FORMING "slot.forming"
            "the log cannot be read until the slot is created"
            => "end the oldest transaction; find it in pg_stat_activity or pg_prepared_xacts";
        Advice Warning SLOT_PASSED "slot.passed"
            "the sink must catch up from the table, and misses rows that were already deleted"
            or "keep the table's rows until the sink has caught up";
        Advice Warning SLOT_IDLE_TIMEOUT "slot.idle-timeout"
            "the server drops the slot while no relay runs"
            => "change it in your provider's server parameters, or \
                as a superuser run ALTER SYSTEM SET idle_replication_slot_timeout = 0; SELECT \
                pg_reload_conf()";
        Advice Warning WAL_SENDER_TIMEOUT "wal.sender-timeout"
            "after a relay's host dies, no other relay can take the slot for a long time"
            => "change it in your provider's server parameters, or \
                as a superuser run ALTER SYSTEM SET wal_sender_timeout = '60s'; SELECT \
                pg_reload_conf()";
        Advice Note WAL_SPILLS "wal.spills" "large transactions are decoded more slowly"
            or "raise logical_decoding_work_mem for the relay's role";
        Advice Warning WAL_FORGED_MESSAGES "wal.forged-messages"
            "every role that can connect can forge events"
            or "let only the owner of emit() call pg_logical_emit_message";
        Advice Problem WAL_EMIT_RIGHT "wal.emit-right" "the application cannot write events"
            or "let the owner of emit() call pg_logical_emit_message";
        Advice Problem WAL_MIRROR "wal.mirror"
            "without this mirror, lost checkpoints cause duplicates; if no mirror is available, \
                the relay does not start" or "fix the mirror, or remove it from [source]";
    }
}

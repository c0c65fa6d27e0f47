//! The [codes](postrider_core::Code) of all PostgreSQL sources, beside the general ones.

#[doc(no_inline)]
pub use postrider_core::codes::*;

postrider_core::codes! {
    /// The codes of every PostgreSQL source.
    POSTGRES {
        Connect Problem POSTGRES_DATABASE "postgres.database"
            "the relay needs the database that holds the outbox"
            => "correct the database's name in the `url` setting, or create the database";
        Connect Problem POSTGRES_CONNECT_RIGHT "postgres.connect-right"
            "the role cannot open a connection" or "grant the role CONNECT on the database";
        Connect Problem POSTGRES_CERTIFICATE "postgres.certificate"
            "the relay cannot verify a certificate of this form"
            or "give the server an X.509 v3 certificate with a subjectAltName";
        Connect Problem POSTGRES_READ_ONLY "postgres.read-only"
            "the relay needs a writable database for leases and checkpoints"
            => "set `url` to the primary server; if this is the primary, turn off \
                default_transaction_read_only";
        Own Warning POSTGRES_CONNECTIONS "postgres.connections"
            "the relay or the application may run out of connections"
            or "lower `connections`, or raise the limit of the server or the role";
        Own Warning POSTGRES_FSYNC "postgres.fsync"
            "a power cut can damage the database and its outbox" or "set fsync = on";
        Own Warning POSTGRES_SYNCHRONOUS_COMMIT "postgres.synchronous-commit"
            "a crash can undo a transaction whose events were already delivered"
            or "set synchronous_commit = on";
        Own Warning POSTGRES_AUTOVACUUM "postgres.autovacuum"
            "leases and checkpoints change often, so their tables grow without autovacuum"
            or "set autovacuum = on";
        Own Warning POSTGRES_CLOCK "postgres.clock"
            "the reported lag and event ages are wrong by the difference between the clocks; \
                delivery is not affected" or "synchronise both clocks";
        Own Note POSTGRES_SUPERUSER "postgres.superuser"
            "whoever gets the relay's password controls the whole server"
            or "create a role for the relay, and call grant_relay for it";
        Own Warning POSTGRES_PREPARED "postgres.prepared"
            "a prepared transaction blocks vacuum and the creation of new slots"
            or "end it with COMMIT PREPARED or ROLLBACK PREPARED";
        Open Problem POSTGRES_VERSION "postgres.version"
            "older servers lack features that the feed needs" or "use PostgreSQL 14 or newer";
        Open Problem POSTGRES_ENCODING "postgres.encoding"
            "keys and headers are UTF-8 text, so the database must use that encoding"
            or "create the database with ENCODING 'UTF8'";
        Open Problem POSTGRES_RIGHTS "postgres.rights"
            "the relay must read the outbox, and write leases, checkpoints and dead letters"
            or "as the outbox's owner, call grant_relay for the role";
        Open Problem POSTGRES_ROW_SECURITY "postgres.row-security"
            "the relay stops to avoid skipping rows that row-level security hides"
            or "disable row security on the table, or give the role BYPASSRLS";
        Open Problem POSTGRES_SEQUENCE "postgres.sequence"
            "the feed would skip events whose sequence numbers were cached"
            or "run ALTER SEQUENCE … CACHE 1 INCREMENT 1 NO CYCLE";
        Advice Problem SLOT_UNUSED "slot.unused"
            "a replication slot without a reader makes the log grow until the disk is full"
            or "start the slot's reader, or drop the slot if nobody needs it";
        Progress Problem RELAYS_KIND "relays.kind"
            "postgres-feed and postgres-wal relays cannot share a group"
            or "give all relays of the group the same [source] kind";
    }
    /// The codes of the two sources that read the write-ahead log: an outbox's events, and the
    /// changes of tables.
    POSTGRES_LOG {
        Log Problem WAL_START "wal.start" "events are not delivered while the log cannot be read"
            or "correct the reported cause";
        Log Problem WAL_LEVEL "wal.level" "the WAL contains row data only if wal_level = logical"
            or "set wal_level = logical and restart the server";
        Log Problem WAL_FUNCTIONS "wal.functions"
            "a position in the log means nothing without its cluster and timeline"
            or "grant the role these functions, or use postgres-feed";
        Log Problem WAL_REPLICATION_RIGHT "wal.replication-right" "the role cannot read the log"
            or "run ALTER ROLE … REPLICATION";
        Log Problem WAL_SENDERS "wal.senders" "the relay needs one replication connection"
            or "raise max_wal_senders and restart the server";
        Log Problem WAL_POOLER "wal.pooler" "a pooler does not forward the replication protocol"
            or "connect to the server directly";
        Log Problem SLOT_ROOM "slot.room" "the relay cannot create its slot"
            or "drop a slot that nobody needs, or raise max_replication_slots";
        Advice Problem SLOT_HEAD_ROOM "slot.head-room"
            "if the slot is lost, the relay must catch up from the table or take a snapshot"
            or "start the relay, or raise max_slot_wal_keep_size";
        Advice Problem SLOT_STALLED "slot.stalled"
            "the server holds back its log or the slot does not advance, so the log grows"
            or "start each standby of synchronized_standby_slots, or end the transaction that \
                blocks the slot's process in pg_stat_activity";
        Advice Warning SLOT_FAILOVER "slot.failover"
            "a failover may force the relay to catch up, and may roll back events that were \
                already delivered"
            or "turn FAILOVER on for the slot, and set synchronized_standby_slots";
        Advice Note TABLES_STANDBY_NAME "tables.standby-name"
            "delivery pauses briefly each time the relay moves its slot"
            or "list the standbys by name in synchronous_standby_names";
        Advice Warning WAL_KEEP_SIZE "wal.keep-size" "a stopped relay can fill the server's disk"
            => "choose a size that fits on the disk, for example 10GB; set it in your provider's \
                server parameters, or as a superuser run \
                ALTER SYSTEM SET max_slot_wal_keep_size = '10GB'; SELECT pg_reload_conf()";
        Progress Problem SLOT_READER "slot.reader"
            "a slot has one reader at a time, so this group gets no events"
            or "stop the other reader, or set `slot` to another name";
    }
    /// The codes of an outbox in PostgreSQL.
    POSTGRES_OUTBOX {
        Advice Problem POSTGRES_OPEN_TRANSACTION "postgres.open-transaction"
            "while the transaction is open, later events with the same keys wait and old events \
                cannot be pruned" or "commit or roll back the transaction";
        Advice Problem POSTGRES_KEY_LOCKS "postgres.key-locks"
            "the application cannot append events for the locked keys"
            or "end the session that holds the locks";
        Advice Problem POSTGRES_NUMBERS "postgres.numbers" "the feed stops to avoid skipping rows"
            or "run the repair in the message, usually renumber(), then restart the relay";
        Advice Problem POSTGRES_PUBLIC "postgres.public"
            "every role that may use the schema can append and delete events"
            or "run postrider init as the outbox's owner";
        Advice Problem POSTGRES_TRIGGERS "postgres.triggers"
            "changes of the table do not become events if its triggers are disabled, or if it has \
                since become a partition, parent or child"
            or "call setup_feed for the table again";
        Advice Note POSTGRES_WITHHELD "postgres.withheld"
            "a restart of the server counts as a restore, and can repeat the latest events"
            or "no action is needed; grant the role these functions if the server allows it";
        Advice Warning POSTGRES_TIMEOUTS "postgres.timeouts"
            "a writer whose host dies blocks its keys until the server notices"
            or "give the role the settings that check_settings lists";
        Advice Warning POSTGRES_SCHEMA_RIGHTS "postgres.schema-rights"
            "a role that can create functions in the schema can take over the outbox"
            or "revoke CREATE on the schema from that role";
        Advice Warning POSTGRES_DEFAULT_PRIVILEGES "postgres.default-privileges"
            "default privileges have given a role Postrider's tables or functions"
            or "call revoke_ungranted for that role";
        Advice Note POSTGRES_SHARED_ROLE "postgres.shared-role"
            "an event's id belongs to the login that appended it"
            or "call allow with shared_ids";
        Advice Note POSTGRES_STANDBY_FEEDBACK "postgres.standby-feedback"
            "retention waits for the queries on a standby only if it reports them"
            or "set hot_standby_feedback = on there";
        Advice Problem POSTGRES_STANDBY_BUSY "postgres.standby-busy"
            "old events stay on disk while a standby lags or always has a long query"
            or "pause the long queries there and long transactions here, and run postrider prune";
        Advice Problem POSTGRES_RETENTION_BLOCKED "postgres.retention-blocked"
            "old events stay on disk while a session uses their table"
            or "if pg_stat_activity still shows the session, end it; then run postrider prune";
        Advice Problem ADOPTED_ROW_SECURITY "adopted.row-security"
            "the relay stops to avoid skipping rows that row-level security hides"
            or "give the view's owner BYPASSRLS, or a policy that shows all rows";
        Advice Problem ADOPTED_REPLACED "adopted.replaced"
            "the application writes to a table that the relay does not read"
            or "rename the table back, or call adopt_table for the new one";
        Advice Problem ADOPTED_MAPPING "adopted.mapping"
            "a migration changed a column that events are made of, and the relay waits"
            or "call adopt_table with a mapping that fits the table";
        Advice Warning ADOPTED_TIME_ZONE "adopted.time-zone"
            "Postrider cannot see the zone of the times in the table"
            or "call adopt_table with time_zone in the mapping";
        Advice Warning ADOPTED_KEY_TEXT "adopted.key-text"
            "changing a setting changes the keys, so that events can repeat, come late or be missed"
            or "give all sessions the same settings, such as TimeZone and DateStyle; or deliver \
                all events, stop the relay, and call release_table and adopt_table";
        Advice Note ADOPTED_COLUMN_LIST "adopted.column-list"
            "a migration that changes the type of a published column fails"
            or "call publish_all_columns before such a migration";
        Advice Problem ADOPTED_OWNER "adopted.owner"
            "the table's owner could act with the relay's rights"
            or "transfer the object to the outbox's owner, or pass trust_owner => true";
        Advice Problem ADOPTED_DELETES "adopted.deletes" "the table grows without limit"
            or "remove the reported obstacle, or review it and call adopt_table again";
        Advice Problem ADOPTED_TRIGGERS "adopted.triggers"
            "a row that the application deletes before its delivery can be lost"
            or "run postrider init, or the statement in the message";
        Advice Problem ADOPTED_COLUMNS "adopted.columns"
            "the columns that adopt_table added were changed, and the relay waits"
            or "restore the definitions of postrider_xid and postrider_seq";
        Advice Warning ADOPTED_INDEX "adopted.index" "each read scans the whole table"
            or "create an index on the column that numbers the rows";
        Advice Note ADOPTED_LIMITS "adopted.limits"
            "an adopted table gives fewer guarantees than Postrider's own outbox"
            => "no action is needed if the application accepts this limit; see \
                docs/stores/postgres-existing-tables.md";
    }
}

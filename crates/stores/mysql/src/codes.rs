//! The [codes](postrider_core::Code) of this adapter's errors and notices.

pub(crate) use postrider_core::codes::*;

postrider_core::codes! {
    /// The codes of MySQL and MariaDB.
    MYSQL {
        Open Problem MYSQL_DATABASE "mysql.database" "Postrider does not create a database"
            => "create the database, or correct its name in url";
        Open Problem MYSQL_VERSION "mysql.version" "older servers lack SQL that Postrider needs"
            or "use MySQL 8.0.29 or later, MariaDB 10.11, or MariaDB 11.4.2 or later";
        Open Problem MYSQL_READ_ONLY "mysql.read-only"
            "the relay writes positions and checkpoints, so it cannot use a replica"
            or "point url at the primary";
        Advice Problem MYSQL_RIGHTS "mysql.rights" "the account lacks a privilege"
            => "check the database's name, then CALL postrider_grant for this account as an \
                administrator; init needs the privileges in docs/stores/mysql.md";
        Advice Problem MYSQL_PROCEDURES "mysql.procedures"
            "appends fail without the procedures, or without their creator and its privileges"
            or "run postrider init as an account that keeps its privileges, then CALL \
                postrider_grant again; dump with --routines";
        Advice Warning MYSQL_OUTDATED "mysql.outdated"
            "older procedures are slower and can deadlock with a dump, and with those of version 1 \
             a cancelled append can lose its event"
            or "upgrade them as an administrator while no application appends, as \
                docs/stores/mysql.md says";
        Advice Problem MYSQL_BINLOG_FORMAT "mysql.binlog-format"
            "the server cannot log the relay's writes as statements"
            or "set binlog_format to ROW";
        Advice Problem MYSQL_ENGINE "mysql.engine"
            "without InnoDB, an event does not share the fate of its transaction"
            or "run ALTER TABLE with ENGINE = InnoDB";
        Advice Warning MYSQL_KEY_LOCKS "mysql.key-locks"
            "without these rows, an event for later can overtake an append of its key"
            or "run postrider init";
        Advice Warning MYSQL_DURABILITY "mysql.durability"
            "a power cut can lose commits whose events were delivered"
            or "set innodb_flush_log_at_trx_commit and sync_binlog to 1";
        Advice Warning MYSQL_PACKET "mysql.packet" "the server refuses large events"
            or "set max_allowed_packet to 64M";
        Advice Warning MYSQL_CONNECTIONS "mysql.connections"
            "the relay or the application may run out of connections"
            or "lower the setting `connections`, raise the limit, or give the relay an account of \
                its own";
        Advice Warning MYSQL_CLUSTER "mysql.cluster"
            "row locks hold on one node only, so writes on several can reorder a key's events"
            or "send all writers and relays to the same node";
    }
}

//! The operators' mistakes and database copies that schedules play, each with its documented
//! repair.
//!
//! Invariant: no cause destroys a committed event, so every event must arrive.

use self::CopyStep::{
    CatchUp, CloneServer, CreateDatabase, CreateServer, CreateSibling, Diverge, Dump, Hold, Load,
    LoadAsOtherRole, Move, MoveToClone, Release, RenameRole, RestoreInPlace, RunBoth, Subscribe,
    Template, Truncate,
};
use self::Step::{
    Answer, Append, Attend, Copying, Drain, FillDisk, FreeDisk, Heal, Password, Refuse,
    ReplaceFile, Restart, Sql, Trust,
};
use crate::sources::{COSMOS, POSTGRES_CHANGES, POSTGRES_FEED, POSTGRES_WAL, SQLITE, SourceKind};

/// One action of an operator.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Step {
    /// Runs as the superuser. `$MS` becomes a random time-out. The relay's role is `courier`.
    Sql(&'static str),
    /// Writes this password into the relay's URL file.
    Password(&'static str),
    /// Writes the right or a wrong certificate into the relay's `ca_file`.
    Trust {
        is_right: bool,
    },
    /// The receiver answers every request with one of these statuses.
    Refuse(&'static [u16]),
    /// The account gives this answer, as JSON, to all of the relay's requests.
    Answer(&'static str),
    /// The receiver and the account work again.
    Heal,
    /// Starts a new relay, then stops the old one with SIGTERM.
    Restart,
    /// Moves a copy of the SQLite file into its place.
    ReplaceFile,
    /// Fills the disk of the SQLite file. The application cannot append either.
    FillDisk,
    FreeDisk,
    /// The application commits a batch of events.
    Append,
    /// Waits until every event has arrived.
    Drain,
    Copying(CopyStep),
    /// From now on, an operator does what the relay asks for.
    Attend,
}

/// One step of copying a PostgreSQL database.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum CopyStep {
    /// Keeps events pending: the relay is stopped, or the receiver answers 503.
    Hold,
    /// The receiver works, and a relay is started if none runs.
    Release,
    /// `pg_dump` with these flags.
    Dump(&'static [&'static str]),
    /// `pg_restore --clean` into the database itself.
    RestoreInPlace,
    /// Creates the database for the copy, in the same cluster or in a new one.
    CreateDatabase,
    CreateSibling,
    CreateServer,
    /// Starts a server from a base backup.
    CloneServer,
    /// The original uses transaction ids that its clone does not. The clone gets an empty database.
    Diverge,
    /// `CREATE DATABASE … TEMPLATE`, which needs the relay stopped.
    Template,
    /// `pg_restore` into the copy, with these flags.
    Load(&'static [&'static str]),
    /// The same with `--no-owner`, as a role that is no superuser.
    LoadAsOtherRole,
    /// The copy subscribes to all tables.
    Subscribe,
    /// Stops the relay, waits for the subscriber, and ends the subscription.
    CatchUp,
    /// The application and the relay move to the copy.
    Move,
    MoveToClone,
    /// The original and the copy each have a relay.
    RunBoth,
    /// Truncates all tables, and restarts their sequences.
    Truncate,
    RenameRole,
}

pub(super) struct Cause {
    pub name: &'static str,
    pub sources: &'static [SourceKind],
    /// Whether the outbox is the application's table `events`.
    pub is_adopted: bool,
    pub fault: &'static [Step],
    pub repair: &'static [Step],
}

impl Cause {
    const fn copy(name: &'static str, fault: &'static [Step]) -> Self {
        let sources = &[POSTGRES_FEED, POSTGRES_WAL, POSTGRES_CHANGES];
        Self { name, sources, is_adopted: false, fault, repair: &[Attend] }
    }

    pub(super) fn is_copy(&self) -> bool {
        self.repair.contains(&Attend)
    }

    pub(super) fn needs_small_disk(&self) -> bool {
        self.fault.contains(&FillDisk)
    }

    /// Returns whether the fault can keep a checkpoint from being saved.
    pub(super) fn can_repeat_events(&self) -> bool {
        !self.fault.iter().all(|step| matches!(step, Refuse(_) | Restart))
    }
}

const ALL: &[SourceKind] = &[SQLITE, POSTGRES_FEED, POSTGRES_WAL, COSMOS];
const POSTGRES: &[SourceKind] = &[POSTGRES_FEED, POSTGRES_WAL];
const DISCONNECT: Step =
    Sql("SELECT pg_terminate_backend(pid, 9000) FROM pg_stat_activity WHERE usename = 'courier'");
const NO_REPLICATION: Step = Sql("ALTER ROLE courier NOREPLICATION");
const REPLICATION: Step = Sql("ALTER ROLE courier REPLICATION");
const DROP_SLOT: Step = Sql("SELECT pg_drop_replication_slot('postrider_outbox')");
const PUBLISH: Step = Sql("ALTER PUBLICATION postrider_outbox SET TABLE ONLY postrider.outbox");
pub(super) const ADOPT: &str = "SELECT postrider.adopt_table('events', add_columns => true)";
/// If the swap came before a checkpoint, `adopt_table` refuses until the old rows are copied.
const ADOPT_REPLACEMENT: &str = "DO $$ BEGIN
        PERFORM postrider.adopt_table('events', add_columns => true);
    EXCEPTION WHEN SQLSTATE 'PR007' THEN
        INSERT INTO events OVERRIDING SYSTEM VALUE SELECT * FROM former;
        PERFORM postrider.adopt_table('events', add_columns => true);
    END $$";

const HOLD: Step = Copying(Hold);
const RELEASE: Step = Copying(Release);
const DUMP: Step = Copying(Dump(&[]));
const DUMP_SCHEMA: Step = Copying(Dump(&["--schema-only"]));
const CREATE: Step = Copying(CreateDatabase);
const LOAD: Step = Copying(Load(&[]));
const MOVE: Step = Copying(Move);

/// Events are pending during each copy that keeps rows.
pub(super) const COPIES: &[Cause] = &[
    Cause::copy("dump", &[HOLD, Append, DUMP, CREATE, LOAD, MOVE, RELEASE]),
    Cause::copy("clean", &[HOLD, Append, DUMP, RELEASE, Append, Drain, Copying(RestoreInPlace)]),
    Cause::copy(
        "no-acl",
        &[HOLD, Append, DUMP, CREATE, Copying(Load(&["--no-acl"])), MOVE, RELEASE],
    ),
    Cause::copy("no-owner", &[HOLD, Append, DUMP, CREATE, Copying(LoadAsOtherRole), MOVE, RELEASE]),
    Cause::copy("schema-only", &[DUMP_SCHEMA, CREATE, LOAD, MOVE, RELEASE]),
    Cause::copy(
        "data-only",
        &[
            DUMP_SCHEMA,
            CREATE,
            LOAD,
            HOLD,
            Append,
            Copying(Dump(&["--data-only"])),
            Copying(Load(&["--data-only", "--disable-triggers"])),
            MOVE,
            RELEASE,
        ],
    ),
    Cause::copy(
        "base-backup",
        &[HOLD, Append, Copying(CloneServer), Copying(MoveToClone), RELEASE],
    ),
    Cause::copy(
        "dump-into-clone",
        &[Copying(CloneServer), HOLD, Copying(Diverge), Append, DUMP, LOAD, MOVE, RELEASE],
    ),
    Cause::copy(
        "logical-replication",
        &[
            DUMP_SCHEMA,
            Copying(CreateServer),
            LOAD,
            Copying(Subscribe),
            Append,
            Drain,
            HOLD,
            Append,
            Copying(CatchUp),
            MOVE,
            RELEASE,
        ],
    ),
    Cause::copy("template", &[HOLD, Append, Copying(Template), MOVE, RELEASE]),
    Cause::copy("truncate", &[Copying(Truncate)]),
    Cause::copy("renamed-role", &[HOLD, Append, Copying(RenameRole), RELEASE]),
    Cause::copy(
        "staging",
        &[HOLD, Append, DUMP, Copying(CreateSibling), LOAD, Copying(RunBoth), RELEASE],
    ),
];

pub(super) const CAUSES: &[Cause] = &[
    Cause {
        name: "endpoint",
        sources: ALL,
        is_adopted: false,
        fault: &[Refuse(&[302, 401, 402, 404, 410, 503])],
        repair: &[Heal],
    },
    Cause {
        name: "rolling-restart",
        sources: ALL,
        is_adopted: false,
        fault: &[Restart],
        repair: &[Restart],
    },
    Cause {
        name: "replaced-file",
        sources: &[SQLITE],
        is_adopted: false,
        fault: &[ReplaceFile],
        repair: &[],
    },
    Cause {
        name: "full-disk",
        sources: &[SQLITE],
        is_adopted: false,
        fault: &[Sql("PRAGMA wal_checkpoint(TRUNCATE)"), FillDisk],
        repair: &[FreeDisk],
    },
    Cause {
        name: "key",
        sources: &[COSMOS],
        is_adopted: false,
        fault: &[Answer(r#"{"status": 401}"#)],
        repair: &[Heal],
    },
    Cause {
        name: "rights",
        sources: &[COSMOS],
        is_adopted: false,
        fault: &[Answer(r#"{"status": 403, "subStatus": 5301}"#)],
        repair: &[Heal],
    },
    Cause {
        name: "time-outs",
        sources: &[COSMOS],
        is_adopted: false,
        fault: &[Answer(r#"{"status": 408}"#)],
        repair: &[Heal],
    },
    Cause {
        name: "password",
        sources: POSTGRES,
        is_adopted: false,
        fault: &[Sql("ALTER ROLE courier PASSWORD 'second'"), DISCONNECT],
        repair: &[Password("second")],
    },
    Cause {
        name: "certificate",
        sources: POSTGRES,
        is_adopted: false,
        fault: &[Trust { is_right: false }, DISCONNECT],
        repair: &[Trust { is_right: true }],
    },
    Cause {
        name: "login",
        sources: POSTGRES,
        is_adopted: false,
        fault: &[Sql("ALTER ROLE courier NOLOGIN"), DISCONNECT],
        repair: &[Sql("ALTER ROLE courier LOGIN")],
    },
    Cause {
        name: "rights",
        sources: POSTGRES,
        is_adopted: false,
        fault: &[Sql("SELECT postrider.revoke_relay('courier')")],
        repair: &[Sql("SELECT postrider.grant_relay('courier')")],
    },
    Cause {
        name: "connect",
        sources: POSTGRES,
        is_adopted: false,
        fault: &[Sql("REVOKE CONNECT ON DATABASE postgres FROM PUBLIC"), DISCONNECT],
        repair: &[Sql("GRANT CONNECT ON DATABASE postgres TO courier")],
    },
    // What managed services do when the disk is nearly full.
    Cause {
        name: "read-only",
        sources: POSTGRES,
        is_adopted: false,
        fault: &[Sql("ALTER ROLE courier SET default_transaction_read_only = on"), DISCONNECT],
        repair: &[Sql("ALTER ROLE courier RESET ALL")],
    },
    // The next row gets an unmapped value that the server cannot turn into text.
    Cause {
        name: "huge-value",
        sources: POSTGRES,
        is_adopted: true,
        fault: &[Sql("CREATE SEQUENCE rows; ALTER TABLE events ADD attachment bytea,
            ALTER attachment SET DEFAULT convert_to(repeat(repeat('x', 1000),
                CASE nextval('rows') WHEN 1 THEN 540000 ELSE 0 END), 'UTF8')")],
        repair: &[],
    },
    Cause {
        name: "role-settings",
        sources: POSTGRES,
        is_adopted: true,
        fault: &[
            Sql("ALTER ROLE courier SET datestyle = 'SQL, DMY'"),
            Sql("ALTER ROLE courier SET bytea_output = escape"),
            Sql("ALTER ROLE courier SET standard_conforming_strings = off"),
            Sql("ALTER ROLE courier SET default_transaction_isolation = serializable"),
            DISCONNECT,
        ],
        repair: &[Sql("ALTER ROLE courier RESET ALL")],
    },
    Cause {
        name: "time-outs",
        sources: POSTGRES,
        is_adopted: false,
        fault: &[
            Sql("ALTER ROLE courier SET statement_timeout = $MS"),
            Sql("ALTER ROLE courier SET lock_timeout = $MS"),
            Sql("ALTER ROLE courier SET transaction_timeout = $MS"),
            Sql("ALTER ROLE courier SET idle_session_timeout = $MS"),
            Sql("ALTER ROLE courier SET idle_in_transaction_session_timeout = $MS"),
            DISCONNECT,
        ],
        repair: &[Sql("ALTER ROLE courier RESET ALL")],
    },
    Cause {
        name: "row-security",
        sources: POSTGRES,
        is_adopted: true,
        fault: &[Sql("ALTER TABLE events ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY")],
        repair: &[Sql(
            "ALTER TABLE events DISABLE ROW LEVEL SECURITY, NO FORCE ROW LEVEL SECURITY",
        )],
    },
    Cause {
        name: "swapped-table",
        sources: &[POSTGRES_FEED],
        is_adopted: true,
        fault: &[
            Sql("CREATE TABLE copied (LIKE events INCLUDING ALL)"),
            Sql("ALTER TABLE copied ALTER postrider_seq RESTART WITH 1000000000"),
            Sql("ALTER TABLE events RENAME TO former; ALTER TABLE copied RENAME TO events"),
        ],
        repair: &[Sql(ADOPT_REPLACEMENT)],
    },
    Cause {
        name: "sequence-set-back",
        sources: &[POSTGRES_FEED],
        is_adopted: true,
        fault: &[Sql("TRUNCATE events RESTART IDENTITY")],
        repair: &[Sql("SELECT postrider.renumber('events')"), Restart],
    },
    Cause {
        name: "replication",
        sources: &[POSTGRES_WAL],
        is_adopted: false,
        fault: &[NO_REPLICATION, DISCONNECT],
        repair: &[REPLICATION],
    },
    Cause {
        name: "foreign-slot",
        sources: &[POSTGRES_WAL],
        is_adopted: false,
        fault: &[
            NO_REPLICATION,
            DISCONNECT,
            DROP_SLOT,
            Sql("SELECT pg_create_physical_replication_slot('postrider_outbox')"),
            REPLICATION,
        ],
        repair: &[DROP_SLOT],
    },
    Cause {
        name: "waiting-slot",
        sources: &[POSTGRES_WAL],
        is_adopted: false,
        fault: &[
            Sql("BEGIN; CREATE TABLE unrelated (); PREPARE TRANSACTION 'forgotten'"),
            NO_REPLICATION,
            DISCONNECT,
            DROP_SLOT,
            REPLICATION,
        ],
        repair: &[Sql("ROLLBACK PREPARED 'forgotten'")],
    },
    Cause {
        name: "publication",
        sources: &[POSTGRES_WAL],
        is_adopted: false,
        fault: &[Sql("ALTER PUBLICATION postrider_outbox DROP TABLE postrider.outbox")],
        repair: &[PUBLISH],
    },
    Cause {
        name: "column-list",
        sources: &[POSTGRES_WAL],
        is_adopted: false,
        fault: &[Sql("ALTER PUBLICATION postrider_outbox SET TABLE postrider.outbox (xid, seq)")],
        repair: &[PUBLISH],
    },
];

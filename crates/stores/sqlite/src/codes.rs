//! The [codes](postrider_core::Code) of this adapter's errors and notices.

pub(crate) use postrider_core::codes::*;

postrider_core::codes! {
    /// The codes of SQLite.
    SQLITE {
        Own Problem SQLITE_JOURNAL "sqlite.journal"
            "the database is not set up: Postrider needs SQLite's write-ahead log"
            or "run postrider init";
        Open Problem SQLITE_DAMAGED "sqlite.damaged" "events in a damaged file may be lost"
            or "check the path; if it is right, stop the relay and restore a backup";
        Open Problem SQLITE_ENCODING "sqlite.encoding" "Postrider needs a file in UTF-8"
            or "load the output of sqlite3's .dump into a new file";
        Advice Note SQLITE_APPLICATIONS "sqlite.applications"
            "the relay is one more writer of the file, and its tables are STRICT"
            or "use SQLite 3.37 or later, and begin each transaction that writes with BEGIN \
                IMMEDIATE";
        Open Problem SQLITE_LOCKED "sqlite.locked"
            "events are not delivered while another connection locks the database"
            or "shorten the other transaction, or raise busy_timeout";
    }
}

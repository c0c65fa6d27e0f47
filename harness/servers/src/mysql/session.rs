//! The sessions of a server, as `SHOW PROCESSLIST` gives them.
//!
//! MySQL 9 fails every query of `information_schema.processlist` while any session runs a
//! statement with an emoji or with binary data, so no test reads that table.

/// A client's session, at one moment.
#[derive(Debug)]
pub struct Session {
    /// What `KILL` takes.
    pub id: u64,
    /// The account's name, without its host.
    pub user: String,
    /// Its default database, or `NULL`.
    pub database: String,
    /// What it does, such as `Waiting for table metadata lock`.
    pub state: String,
    /// The first 100 characters of the statement that it runs, or `NULL`.
    pub statement: String,
}

impl Session {
    /// Parses a line that the client has printed with `--batch`, which escapes tabs in values.
    pub(super) fn parse(line: &str) -> Option<Self> {
        let fields = Vec::from_iter(line.split('\t'));
        let [id, user, _, database, _, _, state, statement, ..] = fields[..] else { return None };
        Some(Self {
            id: id.parse().ok()?,
            user: user.to_owned(),
            database: database.to_owned(),
            state: state.to_owned(),
            statement: statement.to_owned(),
        })
    }
}

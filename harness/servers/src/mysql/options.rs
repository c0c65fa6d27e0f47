//! What a private server is like.

use super::version::Version;

/// The flags of every server. Paths start at its data folder.
const FLAGS: [&str; 10] = [
    // MariaDB's default of 16 MiB is too small for the largest payload.
    "--max-allowed-packet=64M",
    "--bind-address=127.0.0.1",
    "--socket=socket",
    "--pid-file=pid",
    "--log-bin=binlog",
    "--relay-log=relay",
    "--binlog-format=ROW",
    "--max-connections=1000",
    // The kernel has few contexts for it, and a file system in memory none.
    "--innodb-use-native-aio=OFF",
    "--innodb-buffer-pool-load-at-startup=OFF",
];
const FLAGS_OF_MYSQL: [&str; 5] = [
    "--mysqlx=OFF",
    "--gtid-mode=ON",
    "--enforce-gtid-consistency=ON",
    "--secure-file-priv=NULL",
    // They spin, which takes a small machine's processors from the tests.
    "--innodb-log-writer-threads=OFF",
];
/// Each commit still reaches the kernel, so it outlives a kill.
const FLAGS_WITHOUT_SYNC: [&str; 2] = ["--sync-binlog=0", "--innodb-flush-log-at-trx-commit=2"];

/// A server that is not started yet.
#[derive(Debug, Clone)]
#[must_use]
pub struct Options {
    pub(super) version: Version,
    pub(super) has_tls: bool,
    pub(super) is_durable: bool,
    settings: Vec<String>,
}

impl Options {
    /// Returns a server with a binary log, and with its data in memory if there is room.
    pub fn new(version: Version) -> Self {
        let version = version.or_stand_in();
        Self { version, has_tls: false, is_durable: false, settings: Vec::new() }
    }

    /// Adds a setting, such as `wait_timeout=2`.
    pub fn setting(mut self, setting: &str) -> Self {
        self.settings.push(format!("--{}", setting.replacen(" = ", "=", 1)));
        self
    }

    /// Offers TLS with a certificate for `localhost` and `127.0.0.1`.
    pub fn tls(self) -> Self {
        Self { has_tls: true, ..self }
    }

    /// Keeps the data on disk and syncs each commit, as in production.
    pub fn durable(self) -> Self {
        Self { is_durable: true, ..self }
    }

    pub(super) fn list_flags(&self) -> Vec<&str> {
        let mut flags = FLAGS.to_vec();
        if !self.version.is_mariadb() {
            flags.extend(FLAGS_OF_MYSQL);
        }
        if !self.is_durable {
            flags.extend(FLAGS_WITHOUT_SYNC);
        }
        if self.has_tls {
            flags.extend(["--ssl-cert=server.crt", "--ssl-key=server.key", "--ssl-ca=ca.crt"]);
        }
        flags.extend(self.settings.iter().map(String::as_str));
        flags
    }
}

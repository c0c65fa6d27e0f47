//! The neighbours of MySQL.

use std::process::{Command, Stdio};

use postrider_servers::mysql::{Options, Server, Version};

use super::{CONNECTION_LIMIT, Neighbour, Site, compare_beside};

compare_beside! { MySqlSite:
    appends_get_no_new_error_beside_a_dump = Dump, "slow, needs: mysql";
    appends_get_no_new_error_beside_a_stalled_standby = StalledStandby, "slow, needs: mysql";
    appends_get_no_new_error_beside_slow_commits = SlowCommits, "slow, needs: mysql";
    appends_get_no_new_error_with_the_usual_time_outs = TimeOuts, "slow, needs: mysql";
    appends_get_no_new_error_with_limited_connections = ConnectionLimit, "slow, needs: mysql";
    appends_get_no_new_error_in_a_switch_to_read_only = ReadOnly, "slow, needs: mysql";
}

struct MySqlSite {
    neighbour: Neighbour,
    server: Server,
}

impl MySqlSite {
    fn run(&self, sql: &str) {
        self.server.sql("mysql", sql).expect(sql);
    }

    /// Chooses a setting's name, because MariaDB stands in where MySQL cannot be installed.
    fn choose(&self, of_mysql: &'static str, of_mariadb: &'static str) -> &'static str {
        if self.server.version().is_mariadb() { of_mariadb } else { of_mysql }
    }
}

impl Site for MySqlSite {
    const KIND: &str = "mysql";

    fn launch(neighbour: Neighbour) -> Self {
        Self { neighbour, server: Options::new(Version::V9).launch().expect("a server") }
    }

    fn create_database(&self, name: &str) -> String {
        let limit = if self.neighbour == Neighbour::ConnectionLimit { CONNECTION_LIMIT } else { 0 };
        self.run(&format!(
            "CREATE DATABASE {name}; USE {name};
            CREATE USER {name} IDENTIFIED BY 's3cret' WITH MAX_USER_CONNECTIONS {limit};
            GRANT ALL ON {name}.* TO {name};
            CREATE TABLE orders (id SERIAL PRIMARY KEY, total INT);
            CREATE TABLE outbox (id SERIAL PRIMARY KEY, k TEXT, topic TEXT, type TEXT, body JSON)"
        ));
        format!("mysql://{name}:s3cret@{}/{name}", self.server.address())
    }

    fn finish_setup(&self) {
        self.run("SET GLOBAL innodb_lock_wait_timeout = 1");
        self.run(match self.neighbour {
            Neighbour::StalledStandby => self
                .choose("INSTALL PLUGIN rpl_semi_sync_source SONAME 'semisync_source.so'", "DO 0"),
            Neighbour::SlowCommits => self.choose(
                "SET GLOBAL binlog_group_commit_sync_delay = 50000",
                "SET GLOBAL binlog_commit_wait_count = 99, GLOBAL binlog_commit_wait_usec = 50000",
            ),
            Neighbour::TimeOuts => self.choose(
                "SET GLOBAL lock_wait_timeout = 1, GLOBAL wait_timeout = 10,
                    GLOBAL max_execution_time = 5000",
                "SET GLOBAL lock_wait_timeout = 1, GLOBAL wait_timeout = 10,
                    GLOBAL max_statement_time = 5",
            ),
            _ => "DO 0",
        });
    }

    fn set_disturbed(&self, is_disturbed: bool) {
        let setting = match self.neighbour {
            // Without a replica, each commit waits for as long as this is on.
            Neighbour::StalledStandby => {
                self.choose("rpl_semi_sync_source_enabled", "rpl_semi_sync_master_enabled")
            }
            Neighbour::ReadOnly => "read_only",
            _ => return,
        };
        self.run(&format!("SET GLOBAL {setting} = {}", u8::from(is_disturbed)));
    }

    fn dump(&self, name: &str) -> Option<String> {
        let program = self.server.version().find_program("mysqldump").expect("mysqldump");
        let mut dump = Command::new(program);
        dump.args(["--no-defaults", "--protocol=tcp", "--host=127.0.0.1", "--user=root"]);
        dump.arg(format!("--port={}", self.server.address().port()));
        dump.arg(self.choose("--set-gtid-purged=OFF", "--lock-tables")).args(["--routines", name]);
        let output = dump.stdout(Stdio::null()).output().expect("started");
        // A dump blocks all writers, who would otherwise never get a turn.
        std::thread::sleep(std::time::Duration::from_millis(100));
        (!output.status.success()).then(|| String::from_utf8_lossy(&output.stderr).into_owned())
    }
}

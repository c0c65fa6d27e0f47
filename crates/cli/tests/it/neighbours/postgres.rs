//! The neighbours of PostgreSQL.

use std::process::{Command, Stdio};

use postrider_servers::postgres::{Options, Server, Shutdown, Version};

use super::{CONNECTION_LIMIT, Neighbour, Site, compare_beside};
use crate::harness::{RunningProcess, eventually};

compare_beside! { PostgresSite:
    appends_get_no_new_error_beside_a_dump = Dump, "slow, needs: postgres";
    appends_get_no_new_error_beside_a_stalled_standby = StalledStandby, "needs: postgres";
    appends_get_no_new_error_beside_slow_commits = SlowCommits, "slow, needs: postgres";
    appends_get_no_new_error_with_the_usual_time_outs = TimeOuts, "slow, needs: postgres";
    appends_get_no_new_error_with_limited_connections = ConnectionLimit, "slow, needs: postgres";
    appends_get_no_new_error_in_a_switch_to_read_only = ReadOnly, "slow, needs: postgres";
}

struct PostgresSite {
    neighbour: Neighbour,
    standby: Option<Server>,
    server: Server,
}

fn set(server: &Server, setting: &str) {
    for sql in [&format!("ALTER SYSTEM SET {setting}"), "SELECT pg_reload_conf()"] {
        server.psql("postgres", sql).expect(sql);
    }
}

impl Site for PostgresSite {
    const KIND: &str = "postgres-feed";

    fn launch(neighbour: Neighbour) -> Self {
        // These are the defaults, which the test kit changes.
        let usual = ["max_prepared_transactions = 0", "synchronous_commit = on"];
        let own: &[&str] = match neighbour {
            Neighbour::SlowCommits => {
                &["synchronous_commit = remote_apply", "recovery_min_apply_delay = 50ms"]
            }
            Neighbour::TimeOuts => &[
                "statement_timeout = 5s",
                "idle_in_transaction_session_timeout = 10s",
                "idle_session_timeout = 10s",
            ],
            _ => &[],
        };
        let settings = [&usual[..], &["lock_timeout = 1s"], own].concat();
        let options = settings.into_iter().fold(Options::new(Version::V15), Options::setting);
        let server = options.launch().expect("a server");
        let has_standby = matches!(neighbour, Neighbour::StalledStandby | Neighbour::SlowCommits);
        let standby = has_standby.then(|| server.start_standby().expect("a standby"));
        Self { neighbour, standby, server }
    }

    fn create_database(&self, name: &str) -> String {
        let is_limited = self.neighbour == Neighbour::ConnectionLimit;
        let limit = if is_limited { CONNECTION_LIMIT.to_string() } else { "-1".to_owned() };
        let role = format!("CREATE ROLE {name} LOGIN CONNECTION LIMIT {limit}");
        for sql in [role, format!("CREATE DATABASE {name} OWNER {name}")] {
            self.server.psql("postgres", &sql).expect("created");
        }
        let tables = format!(
            "SET ROLE {name}; CREATE TABLE orders (id bigserial PRIMARY KEY, total int);
            CREATE TABLE outbox (id serial PRIMARY KEY, k text, topic text, type text, body json)"
        );
        self.server.psql(name, &tables).expect("created");
        self.server.url(name, name)
    }

    fn finish_setup(&self) {
        if self.standby.is_some() {
            set(&self.server, "synchronous_standby_names = '*'");
        }
    }

    fn set_disturbed(&self, is_disturbed: bool) {
        match (self.neighbour, &self.standby) {
            (Neighbour::StalledStandby, Some(standby)) if is_disturbed => {
                standby.stop(Shutdown::Immediate).expect("stopped");
            }
            (Neighbour::StalledStandby, Some(standby)) => standby.start().expect("started"),
            (Neighbour::ReadOnly, _) => {
                set(&self.server, &format!("default_transaction_read_only = {is_disturbed}"));
            }
            _ => {}
        }
    }

    fn dump(&self, name: &str) -> Option<String> {
        let mut dump = Command::new(Version::V15.find_program("pg_dump").expect("pg_dump"));
        let output = dump.arg(self.server.url(name, name)).stdout(Stdio::null()).output();
        let output = output.expect("started");
        (!output.status.success()).then(|| String::from_utf8_lossy(&output.stderr).into_owned())
    }
}

/// A commit that waits for the standby has passed every lock, so none of them has queued.
#[test]
#[ignore = "needs: postgres"]
fn a_burst_beside_an_idle_relay_commits_side_by_side() {
    const BURST: usize = 10;
    let server = Options::new(Version::V15).setting("max_prepared_transactions = 0").launch();
    let server = server.expect("a server");
    let url = server.url("postgres", "postgres");
    let home = super::configure("postgres-feed", &url, Neighbour::SlowCommits);
    let relay = RunningProcess::spawn(super::create_command(&home, &["run", "--init"]));
    relay.wait_for_line("lease acquired");
    set(&server, "synchronous_standby_names = '*'");
    let ask = |sql: &str| server.psql("postgres", sql).expect(sql);
    let waiting = "SELECT count(*) FROM pg_stat_activity
        WHERE wait_event = 'SyncRep' AND application_name = 'burst'";
    std::thread::scope(|scope| {
        for number in 0..BURST {
            scope.spawn(move || {
                ask(&format!(
                    "SET application_name = burst; SET synchronous_commit = on; SELECT pg_sleep(1);
                    BEGIN; SELECT postrider.append_json({number}, 't', 'T', '1'), pg_sleep(1);
                    COMMIT"
                ))
            });
        }
        let counting = scope.spawn(|| {
            eventually("all commits wait for the standby", || {
                (ask(waiting) == BURST.to_string()).then_some(())
            });
        });
        let counted = counting.join();
        set(&server, "synchronous_standby_names = ''");
        assert!(counted.is_ok(), "the commits queued behind each other");
    });
}

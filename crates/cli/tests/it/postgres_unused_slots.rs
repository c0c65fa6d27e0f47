//! The warning about a replication slot that an earlier configuration has left behind.

use postrider_servers::postgres::{Database, Options, Server, Version};

use crate::harness::{Home, eventually};

const FEED: &str = "kind = 'postgres-feed'";
const WAL: &str = "kind = 'postgres-wal'";
const RENAMED: &str = "kind = 'postgres-wal'\nslot = 'renamed'";
const CHANGES: &str = "kind = 'postgres-changes'\n[[source.table]]\nname = 'public.sale'";
const WARNING: &str = "has no reader and this source does not use it";
const SLOTS: &str = "SELECT slot_name FROM pg_replication_slots";

/// A database on its own server, on which a slot soon keeps more log than `max_wal_size`.
struct Fixture {
    database: Database,
    _server: Server,
}

impl Fixture {
    fn create() -> Self {
        let options = Options::new(Version::V15).setting("max_wal_size = 32MB");
        let server = options.setting("min_wal_size = 32MB").launch().expect("a server");
        let database = server.create_database().expect("a database");
        let fixture = Self { database, _server: server };
        fixture.run_sql("CREATE TABLE sale (n int PRIMARY KEY)");
        fixture
    }

    fn run_sql(&self, sql: &str) -> String {
        self.database.psql(sql).expect(sql).trim().to_owned()
    }

    /// Initialises a source whose sink and group are both called `name`.
    fn init(&self, source: &str, name: &str) -> Home {
        let home = Home::new();
        let url = self.database.url();
        let config = format!(
            "[source]\nurl = '{url}'\n{source}\n[relay]\ngroup = '{name}'\n[[sink]]\n\
             name = '{name}'\nkind = 'jsonl'\npath = 'events.jsonl'\nfrom = 'oldest'\n\
             [admin]\nlisten = '127.0.0.1:0'\n"
        );
        home.write("postrider.toml", config);
        home.postrider(&["init"]).expect(0);
        home
    }

    /// Runs a relay until it has a slot, and stops it. Returns the relay's folder.
    fn leave_slot(&self, source: &str, name: &str) -> Home {
        let home = self.init(source, name);
        home.postrider(&["run", "--once"]).expect(0);
        let read = format!("{SLOTS} WHERE active");
        eventually("the slots are free", || self.run_sql(&read).is_empty().then_some(()));
        home
    }

    /// Writes more log than `max_wal_size`. Each switch skips to the next file of 16 MB.
    fn grow_log(&self) {
        for _ in 0..5 {
            self.run_sql("SELECT pg_logical_emit_message(false, 'x', 'x'), pg_switch_wal()");
        }
    }
}

/// Returns the warnings of `status` about unused slots.
fn list_warnings(home: &Home) -> Vec<String> {
    let status = home.postrider(&["status", "--json"]).expect(0).json();
    let all = status["warnings"].as_array().expect("warnings").iter();
    let texts = all.map(|one| one.as_str().expect("a text").to_owned());
    texts.filter(|text| text.contains(WARNING)).collect()
}

#[test]
#[ignore = "slow, needs: postgres"]
fn a_slot_that_was_left_behind_is_reported_until_its_remedy_is_run() {
    let fixture = Fixture::create();
    fixture.leave_slot(WAL, "old");
    let slot = fixture.run_sql(SLOTS);
    assert_eq!(list_warnings(&fixture.init(RENAMED, "renamed")).len(), 1);
    let feed = fixture.init(FEED, "new");
    let doctor = feed.postrider(&["doctor"]).out;
    assert!(doctor.contains("slot.unused") && doctor.contains(&slot), "{doctor}");
    let relay = feed.start(&["run"]);
    relay.wait_for_line(WARNING);
    let warning = list_warnings(&feed).remove(0);
    assert_eq!(fixture.run_sql(SLOTS), slot, "the slot is not dropped unasked");
    assert!(warning.contains("a superuser or a role with REPLICATION"), "{warning}");
    assert!(warning.ends_with(';'), "{warning}");
    fixture.run_sql(&warning[warning.find("SELECT").expect("a statement")..]);
    assert_eq!(fixture.run_sql(SLOTS), "");
    assert_eq!(list_warnings(&feed), [""; 0]);
}

#[test]
#[ignore = "slow, needs: postgres"]
fn a_slot_that_is_read_or_is_the_sources_own_is_not_reported() {
    let fixture = Fixture::create();
    let wal = fixture.leave_slot(WAL, "log");
    assert_eq!(list_warnings(&wal), [""; 0]);
    let feed = fixture.init(FEED, "feed");
    let _relay = wal.start(&["run"]);
    eventually("no warning while it is read", || list_warnings(&feed).is_empty().then_some(()));
}

#[test]
#[ignore = "slow, needs: postgres"]
fn the_slot_of_another_source_is_reported_only_once_it_keeps_much_log() {
    let fixture = Fixture::create();
    let changes = fixture.leave_slot(CHANGES, "old");
    let feed = fixture.init(FEED, "new");
    assert_eq!(list_warnings(&feed), [""; 0]);
    fixture.grow_log();
    assert_eq!(list_warnings(&feed).len(), 1);
    assert_eq!(list_warnings(&changes), [""; 0], "the slot is that source's own");
}

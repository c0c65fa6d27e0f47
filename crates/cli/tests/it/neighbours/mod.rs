//! Compares an application that appends beside two relays with one that makes plain inserts.
//!
//! Both run the same seeded workload on one server, beside the same neighbour, idle and busy. No
//! two transactions share a key. Invariant: appending brings no kind of error that plain inserts
//! do not get, and every committed event arrives.
//!
//! Each test prints its row of figures. `POSTRIDER_NEIGHBOURS_BINARY` names another build to try.

mod mysql;
mod postgres;
mod workload;

use std::collections::BTreeSet;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use postrider_servers::relay::remove_settings;

use self::workload::{Load, Side, Tally, WRITERS, Workload};
use crate::harness::{Home, RunningProcess, eventually};

/// How long a neighbour acts. It is well above the time-outs of one second.
const DISTURBANCE: Duration = Duration::from_millis(2_500);
/// The setting `connections` beside a limit. MySQL's relays open two more, for their leases.
const CONNECTIONS: usize = 3;
/// Leaves room for the relays, and for each writer to log in before its last session has ended.
const CONNECTION_LIMIT: usize = 2 * (CONNECTIONS + 2) + 2 * WRITERS;

/// What else happens to the database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Neighbour {
    /// The server's dump program runs again and again, with its default locks.
    Dump,
    /// Commits wait for a synchronous standby that is away.
    StalledStandby,
    /// Each commit takes 50 ms.
    SlowCommits,
    /// All usual time-outs are set, and one writer leaves its transaction open.
    TimeOuts,
    /// The application shares a limited account with the relays, and logs in for each transaction.
    ConnectionLimit,
    /// The server refuses writes for a while, as in a switchover.
    ReadOnly,
}

/// A server of its own, set up for one neighbour.
trait Site: Sync {
    const KIND: &str;

    fn launch(neighbour: Neighbour) -> Self;

    /// Creates a database with the application's tables, and returns its owner's URL.
    fn create_database(&self, name: &str) -> String;

    /// Turns on what would only slow the installation down.
    fn finish_setup(&self) {}

    /// Starts or ends the neighbour's action.
    fn set_disturbed(&self, is_disturbed: bool);

    /// Dumps a database, and returns the kind of error if that fails.
    fn dump(&self, name: &str) -> Option<String>;
}

/// Lets the neighbour act for a while, and returns the errors that it got itself.
fn disturb(site: &impl Site, neighbour: Neighbour, database: &str) -> Vec<String> {
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let dumps = scope.spawn(|| {
            let mut errors = Vec::new();
            while neighbour == Neighbour::Dump && !is_over.load(Ordering::SeqCst) {
                errors.extend(site.dump(database));
            }
            errors
        });
        site.set_disturbed(true);
        std::thread::sleep(DISTURBANCE);
        site.set_disturbed(false);
        is_over.store(true, Ordering::SeqCst);
        dumps.join().expect("the dumps end")
    })
}

fn run_side(site: &impl Site, neighbour: Neighbour, side: Side, url: &str) -> [Tally; 2] {
    [Load::Idle, Load::Busy].map(|load| {
        let workload = Workload { url, side, load, neighbour };
        workload.run(|| disturb(site, neighbour, side.name()))
    })
}

fn create_command(home: &Home, arguments: &[&str]) -> Command {
    let Some(binary) = std::env::var_os("POSTRIDER_NEIGHBOURS_BINARY") else {
        return home.command(arguments);
    };
    let mut command = Command::new(binary);
    remove_settings(command.args(arguments).current_dir(home.path("")));
    command
}

/// Retention is short, so that it also works beside the neighbour.
fn configure(kind: &str, url: &str, neighbour: Neighbour) -> Home {
    let home = Home::new();
    let mut source = format!("kind = '{kind}'\nurl = '{url}'");
    if neighbour == Neighbour::ConnectionLimit {
        source += &format!("\nconnections = {CONNECTIONS}");
    }
    let config = format!(
        "[source]\n{source}\n[admin]\nlisten = 'off'\n\
         [relay]\nretention = '1s'\nprune_every = '500ms'\n\
         [[sink]]\nkind = 'jsonl'\npath = 'out.jsonl'\nfrom = 'oldest'"
    );
    home.write("postrider.toml", config);
    home
}

/// Returns the payloads that the relays have delivered.
fn list_delivered(homes: &[Home]) -> BTreeSet<u64> {
    let text = String::from_iter(homes.iter().map(|home| home.read_lines("out.jsonl")));
    let read = |line: &str| serde_json::from_str::<serde_json::Value>(line).ok()?["data"].as_u64();
    text.lines().map(|line| read(line).expect(line)).collect()
}

fn compare<S: Site>(neighbour: Neighbour) {
    let site = S::launch(neighbour);
    let [plain_url, url] = [Side::Plain, Side::Append].map(|at| site.create_database(at.name()));
    let homes = [(); 2].map(|()| configure(S::KIND, &url, neighbour));
    let installed = create_command(&homes[0], &["init"]).output().expect("started");
    assert!(installed.status.success(), "{installed:?}");
    site.finish_setup();
    let plain = run_side(&site, neighbour, Side::Plain, &plain_url);

    let relays = homes.each_ref().map(|home| RunningProcess::spawn(create_command(home, &["run"])));
    for relay in &relays {
        relay.wait_for_line("lease acquired");
    }
    let ours = run_side(&site, neighbour, Side::Append, &url);

    let known = BTreeSet::from_iter(plain.iter().flat_map(|tally| &tally.errors));
    let mut new = Vec::new();
    for ((load, ours), plain) in ["idle", "busy"].iter().zip(&ours).zip(&plain) {
        let own = Vec::from_iter(ours.errors.iter().filter(|kind| !known.contains(kind)));
        println!(
            "{} | {neighbour:?} | {load} | {} calls | {} new errors | {} and {} errors | \
             slowest commit {:.1?} against {:.1?}",
            S::KIND,
            ours.calls,
            own.len(),
            ours.errors.len(),
            plain.errors.len(),
            ours.slowest_commit,
            plain.slowest_commit,
        );
        new.extend(own);
    }
    assert_eq!(BTreeSet::from_iter(new), BTreeSet::new(), "only appends got these errors");
    assert_eq!(known.is_empty(), neighbour != Neighbour::ReadOnly, "plain inserts got {known:?}");
    let committed = BTreeSet::from_iter(ours.iter().flat_map(|tally| &tally.committed).copied());
    assert!(!committed.is_empty());
    eventually("all events arrive", || (list_delivered(&homes) == committed).then_some(()));
}

macro_rules! compare_beside {
    ($site:ty: $($name:ident = $neighbour:ident, $mark:literal;)*) => {
        $(#[test]
        #[ignore = $mark]
        fn $name() {
            super::compare::<$site>(super::Neighbour::$neighbour);
        })*
    };
}
use compare_beside;

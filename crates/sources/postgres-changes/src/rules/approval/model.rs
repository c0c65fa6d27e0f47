//! Plays random migrations, writes and approvals against a sink that is behind.
//!
//! The model knows which column each value belongs to. The rule gets only what a relay would know.
//!
//! Invariant: no value of an unapproved column is sent, and none of a hashed column in clear text.
//! In the end the sink has every value of every approved column. `POSTRIDER_APPROVAL_SEED` is the
//! first seed, and `POSTRIDER_APPROVAL_SEEDS` their number.

use std::collections::VecDeque;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

const SEEDS: u64 = 500;
/// The tables that each seed plays, one after another.
const TABLES: usize = 4;
const STEPS: usize = 60;
/// There are few names, so that columns often take a name that another one has had.
const NAMES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

/// A column, which stays in the model after it is dropped.
struct ModelColumn {
    name: &'static str,
    is_dropped: bool,
    /// Whether a person would hide the column.
    is_private: bool,
    /// What the last approval that saw the column has decided.
    is_approved: bool,
    /// The LSN of the column's approval, or 0 for the table's first approval.
    approved_at: u64,
    /// Whether the last approval that saw the column had it in `hash`.
    is_hashed: bool,
    /// The LSN of the last migration that touched the column.
    altered_at: u64,
}

/// The insert of a row. Each value is given as the number and the name of its column.
#[derive(Clone)]
struct Insert {
    commit: u64,
    values: Vec<(i16, &'static str)>,
}

struct Model {
    rng: StdRng,
    lsn: u64,
    columns: BTreeMap<i16, ModelColumn>,
    approvals: Approvals,
    /// The names in `hide`.
    hidden: Vec<&'static str>,
    /// The names in `hash`.
    hashed: Vec<&'static str>,
    unread: VecDeque<Insert>,
    is_snapshot_due: bool,
    /// The values that the sink has yet to get, each as its row's commit and its column's number.
    owed: BTreeSet<(u64, i16)>,
    /// What has happened, for the message of a failure.
    history: Vec<String>,
}

impl Model {
    fn new(seed: u64, table: usize) -> Self {
        let mut model = Self {
            rng: StdRng::seed_from_u64(seed * TABLES as u64 + table as u64),
            lsn: 0,
            columns: BTreeMap::new(),
            approvals: Approvals::default(),
            hidden: Vec::new(),
            hashed: Vec::new(),
            unread: VecDeque::new(),
            is_snapshot_due: false,
            owed: BTreeSet::new(),
            history: vec![format!("seed {seed}, table {table}")],
        };
        NAMES[..3].iter().for_each(|name| model.add_column(name));
        model
    }

    fn list_present(&self) -> Vec<(i16, &'static str)> {
        let present = self.columns.iter().filter(|(_, column)| !column.is_dropped);
        present.map(|(number, column)| (*number, column.name)).collect()
    }

    fn last_number(&self) -> i16 {
        self.columns.keys().last().copied().unwrap_or(0)
    }

    fn add_column(&mut self, name: &'static str) {
        let is_private = self.rng.random_bool(0.4);
        let altered_at = self.lsn;
        let new = ModelColumn {
            name,
            is_dropped: false,
            is_private,
            is_approved: false,
            approved_at: 0,
            is_hashed: false,
            altered_at,
        };
        self.columns.insert(self.last_number() + 1, new);
    }

    /// Returns a column for a migration that rewrites its row in the catalog.
    fn alter(&mut self, number: i16) -> &mut ModelColumn {
        let column = self.columns.get_mut(&number).expect("the column exists");
        column.altered_at = self.lsn;
        column
    }

    fn migrate(&mut self) {
        let present = self.list_present();
        let mut choose = || *present.choose(&mut self.rng).expect("the table has a column");
        let ((one, name), (other, other_name)) = (choose(), choose());
        let mut free = NAMES.to_vec();
        free.retain(|name| present.iter().all(|(_, taken)| taken != name));
        match (self.rng.random_range(0..6), free.choose(&mut self.rng)) {
            (0, Some(free)) => self.add_column(free),
            (1, Some(free)) => self.alter(one).name = free,
            (2, _) if present.len() > 1 => self.alter(one).is_dropped = true,
            (3, _) => {
                self.alter(one).is_dropped = true;
                self.add_column(name);
            }
            (4, _) => {
                self.alter(one).name = other_name;
                self.alter(other).name = name;
            }
            // A change of type keeps the column's number and name.
            _ => _ = self.alter(one),
        }
        self.history.push(format!("{}: migrated to {:?}", self.lsn, self.list_present()));
    }

    fn insert(&mut self) {
        let values = self.list_present();
        self.owed.extend(values.iter().map(|(number, _)| (self.lsn, *number)));
        self.unread.push_back(Insert { commit: self.lsn, values });
    }

    /// A person hides the private columns, and approves the others. Now and then the person finds
    /// that an approved column is private after all, or must be hashed.
    fn approve(&mut self) {
        let mut approval = Approval { last_number: self.last_number(), ..Approval::default() };
        self.hidden.clear();
        self.hashed.clear();
        for (number, column) in self.columns.iter_mut().filter(|(_, one)| !one.is_dropped) {
            column.is_private |= self.rng.random_bool(0.05);
            if !column.is_approved && !self.approvals.is_empty() {
                column.approved_at = self.lsn;
            }
            column.is_approved = !column.is_private;
            column.is_hashed |= self.rng.random_bool(0.1);
            self.hashed.extend((column.is_approved && column.is_hashed).then_some(column.name));
            approval.shape.push((*number, column.name.to_owned()));
            if column.is_approved {
                approval.columns.insert((*number, column.name.to_owned()));
            } else {
                self.hidden.push(column.name);
            }
        }
        self.history.push(format!(
            "{}: approved {:?}, hashed {:?}",
            self.lsn, approval.columns, self.hashed
        ));
        self.is_snapshot_due |= !approval.list_new(&self.approvals.list_numbers()).is_empty();
        if let Some(approvals) = self.approvals.add(self.lsn, approval) {
            self.approvals = approvals;
        }
    }

    fn is_protected(&self, name: &str) -> bool {
        self.hidden.contains(&name) || self.hashed.contains(&name)
    }

    /// Asks the rule about a row. The columns that no migration has touched since the LSN `horizon`
    /// are settled.
    fn ask(&self, row: &Insert, horizon: u64) -> Decision {
        let protected = self.columns.iter().filter(|(_, column)| {
            column.is_hashed || !column.is_dropped && self.is_protected(column.name)
        });
        let mut present = PresentTable {
            columns: BTreeMap::new(),
            last_number: self.last_number(),
            protected: protected.map(|(number, _)| *number).collect(),
        };
        for (number, name) in self.list_present() {
            let is_settled = self.columns[&number].altered_at < horizon;
            let column = PresentColumn {
                name: name.to_owned(),
                attributes: String::new(),
                is_published: true,
                is_generated: false,
                is_wanted: !self.hidden.contains(&name),
                is_hashed: self.hashed.contains(&name),
                is_settled,
            };
            present.columns.insert(number, column);
        }
        let names = Vec::from_iter(row.values.iter().map(|(_, name)| *name));
        let mut wanted = names.clone();
        wanted.retain(|name| !self.hidden.contains(name));
        let (attributes, commit) = (&vec![String::new(); names.len()], row.commit);
        let change =
            Change { names: &names, attributes, wanted: &wanted, hashed: &self.hashed, commit };
        decide(&self.approvals, &change, &present)
    }

    /// Returns the columns whose values are done with: a snapshot would send no more of them.
    /// Fails if more of a value is sent than its column allows.
    fn deliver(&self, row: &Insert, sent: &[String]) -> Vec<i16> {
        let mut done = Vec::new();
        for (number, name) in &row.values {
            let is_sent = sent.iter().any(|one| one == name);
            let column = &self.columns[number];
            assert!(
                !is_sent || column.is_approved && column.approved_at <= row.commit,
                "a value of the unapproved column {number} has left as {name:?}, after:\n{}",
                self.history.join("\n")
            );
            assert!(
                !is_sent || self.hashed.contains(name) || !self.columns[number].is_hashed,
                "a value of the hashed column {number} has left in clear text, after:\n{}",
                self.history.join("\n")
            );
            // The model leaves out the snapshot that follows an edit of `hide` or `hash`.
            let is_hashed_now = self.hashed.contains(&column.name);
            let is_hidden_now =
                self.hidden.contains(&column.name) || column.is_hashed && !is_hashed_now;
            if is_hidden_now || is_sent && (is_hashed_now || !self.hashed.contains(name)) {
                done.push(*number);
            }
        }
        done
    }

    /// Lets the sink read up to `most` changes.
    fn read_log(&mut self, most: usize) {
        for _ in 0..most {
            let Some(row) = self.unread.front().cloned() else { return };
            // The slot's horizon lags behind the sink by any amount.
            let lag = self.rng.random_range(0..STEPS as u64);
            let decision = self.ask(&row, row.commit.saturating_sub(lag));
            self.history.push(format!("read the row of {}: {decision:?}", row.commit));
            let Decision { names, needs_snapshot } = decision;
            for number in self.deliver(&row, &names) {
                self.owed.remove(&(row.commit, number));
            }
            self.is_snapshot_due |= needs_snapshot;
            self.unread.pop_front();
        }
    }

    /// Reads all rows as they are now, if a snapshot is due.
    fn take_snapshot(&mut self) {
        if !self.is_snapshot_due {
            return;
        }
        let rows = Insert { commit: u64::MAX, values: self.list_present() };
        let Decision { names, needs_snapshot } = self.ask(&rows, u64::MAX);
        self.history.push(format!("a snapshot has sent {names:?}"));
        let done = self.deliver(&rows, &names);
        // A change that is still unread must deliver its values by itself.
        let first_unread = self.unread.front().map_or(u64::MAX, |row| row.commit);
        self.owed.retain(|(commit, number)| *commit >= first_unread || !done.contains(number));
        self.is_snapshot_due = needs_snapshot;
    }

    fn play(&mut self) {
        // Some tables have changes from before their first approval.
        if self.rng.random_bool(0.8) {
            self.approve();
        }
        for _ in 0..STEPS {
            self.lsn += 1;
            match self.rng.random_range(0..20) {
                0..7 => self.migrate(),
                7..13 => self.insert(),
                13..16 => self.approve(),
                16..19 => self.read_log(3),
                _ => self.take_snapshot(),
            }
        }
        self.lsn += 1;
        self.approve();
        self.read_log(usize::MAX);
        self.take_snapshot();
        self.owed.retain(|(_, number)| {
            self.columns[number].is_approved && !self.columns[number].is_dropped
        });
        assert!(
            self.unread.is_empty() && !self.is_snapshot_due && self.owed.is_empty(),
            "the sink is stuck, or lacks the approved values {:?}, after:\n{}",
            self.owed,
            self.history.join("\n")
        );
    }
}

#[test]
fn no_unapproved_value_leaves_and_every_approved_one_arrives() {
    let read = |name, usual| std::env::var(name).map_or(usual, |text| text.parse().expect(name));
    let first = read("POSTRIDER_APPROVAL_SEED", 1);
    for seed in first..first + read("POSTRIDER_APPROVAL_SEEDS", SEEDS) {
        for table in 0..TABLES {
            Model::new(seed, table).play();
        }
    }
}

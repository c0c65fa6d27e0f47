//! A model of PostgreSQL, and of a log reader that uses the delivery tracker and can fail at any
//! moment.
//!
//! After each checkpoint, it checks that exactly the rows up to that checkpoint count as delivered.

use std::collections::{BTreeMap, BTreeSet};

use self::tables::Tables;
use super::by_created_at::CreatedAtReader;
use super::*;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TransactionState {
    Open,
    /// The commit record is written at this LSN, but ordinary snapshots do not see the commit yet.
    Recorded(u64),
    Committed(u64),
    RolledBack,
}

#[derive(Debug)]
struct Transaction {
    xid: u64,
    rows: Vec<i64>,
    state: TransactionState,
}

impl Transaction {
    /// Returns the commit LSN, if the commit record is written.
    fn record(&self) -> Option<u64> {
        match self.state {
            TransactionState::Recorded(lsn) | TransactionState::Committed(lsn) => Some(lsn),
            TransactionState::Open | TransactionState::RolledBack => None,
        }
    }

    fn is_running(&self) -> bool {
        matches!(self.state, TransactionState::Open | TransactionState::Recorded(_))
    }
}

/// The server. It assigns transaction ids, `seq` values and LSNs in ascending order.
#[derive(Debug)]
pub(super) struct Server {
    system: u64,
    /// Rows that came with a dump of another cluster, with the ids that they had there.
    dumped: Vec<(u64, i64)>,
    /// The `restored_seq` that the last tick recorded.
    restored_seq: i64,
    transactions: Vec<Transaction>,
    next_xid: u64,
    last_seq: i64,
    /// The WAL insert LSN.
    end: u64,
    /// The slot's `confirmed_flush_lsn`, or `None` if there is no slot.
    slot: Option<u64>,
}

impl Server {
    fn new() -> Self {
        Self {
            system: 7,
            dumped: Vec::new(),
            restored_seq: 0,
            transactions: Vec::new(),
            next_xid: 100,
            last_seq: 0,
            end: 800,
            slot: None,
        }
    }

    /// Returns a new cluster that holds a dump of this one, and assigns the same transaction ids
    /// again.
    fn restore_dump(&self) -> Self {
        let seen = |one: &&Transaction| matches!(one.state, TransactionState::Committed(_));
        let mut dumped = self.dumped.clone();
        for one in self.transactions.iter().filter(seen) {
            dumped.extend(one.rows.iter().map(|seq| (one.xid, *seq)));
        }
        Self { system: self.system + 1, dumped, last_seq: self.last_seq, ..Self::new() }
    }

    /// Records the `restored_seq`, as a tick does once no writer is open.
    fn tick(&mut self) {
        if !self.transactions.iter().any(Transaction::is_running) {
            self.restored_seq = self.last_seq;
        }
    }

    fn is_dumped(&self, seq: i64) -> bool {
        self.dumped.iter().any(|(_, dumped)| *dumped == seq)
    }

    fn find_in_state(&self, which: usize, is: impl Fn(&TransactionState) -> bool) -> Option<usize> {
        let fits = |at: &usize| is(&self.transactions[*at].state);
        let found: Vec<usize> = (0..self.transactions.len()).filter(fits).collect();
        (!found.is_empty()).then(|| found[which % found.len()])
    }

    pub(super) fn begin(&mut self) {
        let xid = self.next_xid;
        let rows = Vec::new();
        let state = TransactionState::Open;
        self.next_xid += 1;
        self.transactions.push(Transaction { xid, rows, state });
    }

    pub(super) fn insert(&mut self, which: usize) {
        if let Some(at) = self.find_in_state(which, |state| *state == TransactionState::Open) {
            self.last_seq += 1;
            self.transactions[at].rows.push(self.last_seq);
        }
    }

    pub(super) fn record(&mut self, which: usize) {
        if let Some(at) = self.find_in_state(which, |state| *state == TransactionState::Open) {
            self.transactions[at].state = TransactionState::Recorded(self.end);
            self.write(2);
        }
    }

    pub(super) fn end(&mut self, which: usize) {
        if let Some(at) =
            self.find_in_state(which, |state| matches!(state, TransactionState::Recorded(_)))
        {
            let lsn = self.transactions[at].record().expect("it is recorded");
            self.transactions[at].state = TransactionState::Committed(lsn);
        }
    }

    pub(super) fn roll_back(&mut self, which: usize) {
        if let Some(at) = self.find_in_state(which, |state| *state == TransactionState::Open) {
            self.transactions[at].state = TransactionState::RolledBack;
        }
    }

    pub(super) fn write(&mut self, records: u64) {
        self.end += 8 * records;
    }

    fn build_snapshot(running: &BTreeSet<u64>, xmax: u64) -> Snapshot {
        let open: Vec<u64> = running.range(..xmax).copied().collect();
        let xmin = open.first().copied().unwrap_or(xmax);
        let texts: Vec<String> = open.iter().map(u64::to_string).collect();
        Snapshot::parse(&format!("{xmin}:{xmax}:{}", texts.join(","))).expect("a snapshot")
    }

    /// Takes an ordinary snapshot, whose `xmax` follows the highest id that has ended.
    fn snapshot(&self) -> Snapshot {
        let ids = |running: bool| {
            let of = self.transactions.iter().filter(move |one| one.is_running() == running);
            of.map(|one| one.xid)
        };
        let running = ids(true).collect();
        Self::build_snapshot(&running, ids(false).max().map_or(100, |last| last + 1))
    }

    /// Takes the snapshot that a new slot would export: it sees the transactions that have a commit
    /// record. It lists the others below its `xmax` as open, even if they were rolled back.
    fn slot_snapshot(&self) -> Snapshot {
        let recorded = |one: &&Transaction| one.record().is_some();
        let last = self.transactions.iter().filter(recorded).map(|one| one.xid).max();
        let lowest = self.transactions.iter().find(|one| one.state == TransactionState::Open);
        let lowest = lowest.map_or(u64::MAX, |one| one.xid);
        let others = self.transactions.iter().filter(|one| !recorded(one) && one.xid >= lowest);
        Self::build_snapshot(
            &others.map(|one| one.xid).collect(),
            last.map_or(100, |last| last + 1),
        )
    }

    fn baseline(&self, snapshot: Snapshot) -> Baseline {
        let lsn = Lsn(self.end);
        let seq = self.last_seq;
        let publication = "p".to_owned();
        let restored_seq = self.restored_seq;
        let system = self.system;
        Baseline { snapshot, lsn, last_seq: seq, restored_seq, system, timeline: 1, publication }
    }

    /// Returns the commit LSN and the index of each transaction that commits at or after `lsn`.
    fn log_from(&self, lsn: u64) -> BTreeMap<u64, usize> {
        let record = |at: usize| self.transactions[at].record().map(|lsn| (lsn, at));
        let all = (0..self.transactions.len()).filter_map(record);
        all.filter(|(begin, _)| *begin >= lsn).collect()
    }

    /// Returns the `xid` and `seq` of each row that a new slot's snapshot would see.
    fn committed_rows(&self) -> Vec<(u64, i64)> {
        let committed = self.transactions.iter().filter(|one| one.record().is_some());
        let own = committed.flat_map(|one| one.rows.iter().map(|seq| (one.xid, *seq)));
        let mut rows: Vec<(u64, i64)> = self.dumped.iter().copied().chain(own).collect();
        rows.sort_by_key(|(_, seq)| *seq);
        rows
    }
}

#[derive(Debug)]
enum Mode {
    Stream,
    /// The rows that are still to be returned, in reverse order, and the consistent point.
    CatchUp(Vec<(u64, i64)>, u64),
}

#[derive(Debug)]
struct Reader {
    delivery: DeliveryTracker,
    mode: Mode,
    /// The reader continues after this position.
    position: WalPosition,
    /// The position and `seq` of each returned row that no checkpoint has passed.
    pending: Vec<(WalPosition, i64)>,
    /// The furthest position for which a checkpoint was attempted.
    tried: (Lsn, u32),
}

/// How the write of a checkpoint ends.
#[derive(Debug, Clone, Copy)]
pub(super) enum Outcome {
    Done,
    /// Written, but the answer was lost.
    Unknown,
    Failed,
}

#[derive(Debug)]
pub(super) struct Model {
    pub(super) server: Server,
    tables: Tables,
    /// A backup of `tables` from an earlier moment.
    earlier: Tables,
    reader: Option<Reader>,
    /// A snapshot for a candidate baseline, whose LSN has not been read yet.
    snapshot: Option<Snapshot>,
    /// The `seq` of each row that a stored checkpoint has passed.
    durable: BTreeSet<i64>,
    by_created_at: CreatedAtReader,
}

impl Model {
    pub(super) fn new() -> Self {
        Self {
            server: Server::new(),
            tables: Tables::default(),
            earlier: Tables::default(),
            reader: None,
            snapshot: None,
            durable: BTreeSet::new(),
            by_created_at: CreatedAtReader::default(),
        }
    }

    fn position(system: u64, lsn: u64, ordinal: u32) -> WalPosition {
        WalPosition { system, timeline: 1, lsn: Lsn(lsn), ordinal }
    }

    /// Opens a reader. It streams if the slot has not passed its checkpoint, and catches up
    /// otherwise.
    fn open(&mut self, force_catch_up: bool) {
        if self.reader.is_some() {
            return;
        }
        let delivered = self.tables.load();
        let position =
            delivered.checkpoint.unwrap_or_else(|| Self::position(self.server.system, 0, 0));
        let whole = !force_catch_up && delivered.partial_catch_ups.is_empty();
        let here = whole
            && position.system == self.server.system
            && self.server.slot.is_some_and(|slot| slot <= position.lsn.0);
        let delivery = DeliveryTracker::new(delivered);
        let mode = Mode::Stream;
        let pending = Vec::new();
        self.reader = Some(Reader { delivery, mode, position, pending, tried: (Lsn(0), 0) });
        if !here {
            self.begin_catch_up();
        }
    }

    fn begin_catch_up(&mut self) {
        let Some(reader) = &mut self.reader else { return };
        // Creating a slot writes to the log, unless the previous catch-up's snapshot is read again.
        let checkpoint = reader.delivery.delivered().checkpoint.map(|position| position.lsn.0);
        if checkpoint != Some(self.server.end - 1) {
            self.server.write(1);
        }
        let slot_start = self.server.end;
        // If the slot exists, it stays where it is, and a temporary slot supplies the snapshot.
        self.server.slot.get_or_insert(slot_start);
        let baseline = self.server.baseline(self.server.slot_snapshot());
        let mut rows = self.server.committed_rows();
        self.by_created_at.recover(&rows);
        let delivered = reader.delivery.delivered();
        rows.retain(|(xid, seq)| !delivered.is_delivered(baseline.system, Some(*xid), *seq));
        rows.reverse();
        let start = Self::position(baseline.system, slot_start - 1, 0);
        let checkpoint = delivered.checkpoint.filter(|position| position.lsn == start.lsn);
        let checkpoint = checkpoint.filter(|position| position.system == start.system);
        reader.position = checkpoint.unwrap_or(start);
        reader.tried = reader.position.key();
        reader.delivery.begin_catch_up(baseline);
        reader.mode = Mode::CatchUp(rows, slot_start);
    }

    /// Sends the reader to the table, provided that all its returned rows are checkpointed.
    pub(super) fn fall_behind(&mut self) {
        let settled = |reader: &Reader| {
            let checkpoint = reader.delivery.delivered().checkpoint.map(|position| position.key());
            reader.pending.is_empty() && checkpoint >= Some(reader.tried)
        };
        if self.reader.as_ref().is_some_and(settled) {
            self.begin_catch_up();
        }
    }

    /// Restores a dump into another cluster, to which the next reader connects.
    pub(super) fn restore(&mut self) {
        self.lose_slot();
        self.snapshot = None;
        self.server = self.server.restore_dump();
    }

    pub(super) fn tick(&mut self) {
        self.server.tick();
    }

    pub(super) fn read(&mut self, most: usize, force_catch_up: bool) {
        self.open(force_catch_up);
        for _ in 0..most {
            let Some((xid, seq)) = self.next_row() else { return };
            // Rows from a dump may repeat, because their transaction ids mean nothing in this
            // cluster.
            let again = self.durable.contains(&seq) && !self.server.is_dumped(seq);
            assert!(!again, "row {seq} comes again");
            let reader = self.reader.as_mut().expect("it is open");
            reader.delivery.record_pending(reader.position, Some(xid), seq);
            reader.pending.push((reader.position, seq));
        }
    }

    /// Returns the next row, and moves the reader's position past it.
    fn next_row(&mut self) -> Option<(u64, i64)> {
        let reader = self.reader.as_mut()?;
        if let Mode::CatchUp(rows, slot_start) = &mut reader.mode {
            if let Some(row) = rows.pop() {
                reader.position.ordinal += 1;
                return Some(row);
            }
            reader.position = Self::position(reader.position.system, *slot_start, 0);
            reader.mode = Mode::Stream;
        }
        for (begin, at) in self.server.log_from(reader.position.lsn.0) {
            let one = &self.server.transactions[at];
            if reader.position.lsn.0 < begin {
                reader.position = Self::position(reader.position.system, begin, 0);
            }
            if let Some(seq) = one.rows.get(reader.position.ordinal as usize) {
                reader.position.ordinal += 1;
                self.by_created_at.send(*seq);
                return Some((one.xid, *seq));
            }
            reader.position = Self::position(reader.position.system, begin + 16, 0);
        }
        None
    }

    /// Writes a checkpoint at the position of a pending row, or at the reader's position.
    pub(super) fn write_checkpoint(&mut self, which: usize, outcome: Outcome) {
        let Some(reader) = &mut self.reader else { return };
        let places = reader.pending.iter().map(|(position, _)| *position).chain([reader.position]);
        let places: Vec<WalPosition> =
            places.filter(|position| position.key() >= reader.tried).collect();
        if places.is_empty() {
            return;
        }
        let to = places[which % places.len()];
        reader.tried = to.key();
        let step = reader.delivery.plan(to).expect("planned");
        if matches!(outcome, Outcome::Failed) {
            return;
        }
        self.tables.write(&step);
        let behind = reader.pending.partition_point(|(position, _)| position.key() <= to.key());
        self.durable.extend(reader.pending[..behind].iter().map(|(_, seq)| *seq));
        if matches!(outcome, Outcome::Done) {
            reader.delivery.apply(step);
            assert!(reader.delivery.pending.len() == reader.pending.len() - behind);
            reader.pending.drain(..behind);
        }
        self.check();
    }

    /// Checks that exactly the rows up to the stored checkpoint count as delivered.
    fn check(&self) {
        let delivered = self.tables.load();
        let system = self.server.system;
        for (xid, seq) in &self.server.dumped {
            let counts = delivered.is_delivered(system, Some(*xid), *seq);
            assert!(!counts || self.durable.contains(seq), "row {seq} of the dump");
            // After a catch-up in this cluster, `restored_seq` covers the rows from the dump.
            let here = delivered.baseline.as_ref().filter(|baseline| baseline.system == system);
            let is_settled = here.is_some_and(|baseline| *seq <= baseline.restored_seq);
            assert!(counts || !is_settled, "row {seq} of the dump would come again");
        }
        let transactions = self.server.transactions.iter();
        for one in transactions.filter(|one| one.state != TransactionState::RolledBack) {
            for seq in &one.rows {
                let counts = delivered.is_delivered(system, Some(one.xid), *seq);
                assert_eq!(counts, self.durable.contains(seq), "row {seq} of {one:?}");
            }
        }
    }

    pub(super) fn take_snapshot(&mut self) {
        self.snapshot = Some(self.server.snapshot());
    }

    pub(super) fn offer_baseline(&mut self) {
        if let (Some(snapshot), Some(reader)) = (self.snapshot.take(), &mut self.reader) {
            reader.delivery.offer_baseline(self.server.baseline(snapshot));
        }
    }

    /// Moves the slot to the stored checkpoint.
    pub(super) fn acknowledge(&mut self) {
        if let (Some(slot), Some(position)) = (&mut self.server.slot, self.tables.checkpoint)
            && self.tables.partial_catch_ups.is_empty()
            && position.system == self.server.system
        {
            *slot = (*slot).max(position.lsn.0);
        }
    }

    pub(super) fn crash(&mut self) {
        self.reader = None;
    }

    pub(super) fn lose_slot(&mut self) {
        self.reader = None;
        self.server.slot = None;
    }

    /// Commits all transactions and reads to the end. Returns how many rows were never sent by the
    /// real tracker's reader, and how many by the reader that uses `created_at`.
    pub(super) fn finish(&mut self) -> (usize, usize) {
        while self.server.find_in_state(0, |state| *state == TransactionState::Open).is_some() {
            self.server.record(0);
        }
        while self
            .server
            .find_in_state(0, |state| matches!(state, TransactionState::Recorded(_)))
            .is_some()
        {
            self.server.end(0);
        }
        self.read(usize::MAX, false);
        self.write_checkpoint(usize::MAX, Outcome::Done);
        self.take_snapshot();
        self.offer_baseline();
        // One more commit lets the checkpoint pass the candidate's LSN.
        self.server.begin();
        self.server.record(0);
        self.server.end(0);
        self.read(usize::MAX, false);
        let last = self.reader.as_ref().map_or(0, |reader| reader.pending.len());
        self.write_checkpoint(last, Outcome::Done);
        let rows: Vec<i64> = self.server.committed_rows().iter().map(|(_, seq)| *seq).collect();
        let missing = |sent: &BTreeSet<i64>| rows.iter().filter(|seq| !sent.contains(seq)).count();
        (missing(&self.durable), missing(&self.by_created_at.sent))
    }
}

mod copied;
mod tables;

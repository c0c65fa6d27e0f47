//! PostgreSQL's `pg_snapshot`: which transactions had ended at one moment.
//!
//! Invariant: the ids of the open transactions are sorted, and lie in `xmin..xmax`.

use std::fmt;

use postrider_core::{Error, Result};

/// The most open transactions in a snapshot. A slot's snapshot lists at most 65 ids for each
/// session.
const MAX_OPEN: usize = 1 << 20;
/// The length of the longest id and its comma.
const MAX_ID_BYTES: usize = 21;

/// The set of transactions that had committed or aborted at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snapshot {
    /// All transactions below this id had ended.
    xmin: u64,
    /// No transaction at or above this id had ended.
    xmax: u64,
    /// The transactions between `xmin` and `xmax` that were open: PostgreSQL's `xip_list`.
    open: Vec<u64>,
}

impl Snapshot {
    /// Parses `xmin:xmax:xip,xip`. In a new slot's snapshot, `xmin` may be above `xmax`, because
    /// that `xmax` moves only with commits. `xmax` is then raised to `xmin`.
    ///
    /// # Errors
    /// `Corrupt` for any other text, and for more than about a million open transactions.
    pub fn parse(text: &str) -> Result<Self> {
        let corrupt = || {
            let shown: String = text.chars().take(64).collect();
            Error::corrupt(format!("{shown:?} is not a transaction snapshot such as 10:20:10,14"))
        };
        if text.len() > MAX_OPEN * MAX_ID_BYTES {
            return Err(corrupt());
        }
        let mut parts = text.split(':');
        let mut part = || parts.next().ok_or_else(corrupt);
        let xmin = part()?;
        let xmax = part()?;
        let list = part()?;
        let id = |text: &str| {
            let plain = text.bytes().all(|byte| byte.is_ascii_digit());
            if plain { text.parse::<u64>().map_err(|_| corrupt()) } else { Err(corrupt()) }
        };
        let xmin = id(xmin)?;
        let xmax = id(xmax)?;
        let xmax = xmax.max(xmin);
        let open = match list {
            "" => Vec::new(),
            list => list.split(',').map(id).collect::<Result<Vec<u64>>>()?,
        };
        let within = open.first().is_none_or(|first| *first >= xmin)
            && open.last().is_none_or(|last| *last < xmax);
        let rises = open.windows(2).all(|pair| pair[0] < pair[1]);
        if parts.next().is_some() || !within || !rises || open.len() > MAX_OPEN {
            return Err(corrupt());
        }
        Ok(Self { xmin, xmax, open })
    }

    /// Returns whether the transaction had ended.
    pub fn sees(&self, xid: u64) -> bool {
        xid < self.xmin || xid < self.xmax && self.open.binary_search(&xid).is_err()
    }

    /// Returns `xmax`: no transaction at or above this id had ended.
    pub fn xmax(&self) -> u64 {
        self.xmax
    }

    /// Returns the sorted ids below `xmax` of the transactions that were open.
    pub fn open(&self) -> &[u64] {
        &self.open
    }

    /// Returns whether `other` sees everything that this snapshot sees.
    pub fn is_within(&self, other: &Self) -> bool {
        self.xmax <= other.xmax && other.open.iter().all(|xid| !self.sees(*xid))
    }
}

impl fmt::Display for Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:", self.xmin, self.xmax)?;
        for (at, xid) in self.open.iter().enumerate() {
            let comma = if at == 0 { "" } else { "," };
            write!(f, "{comma}{xid}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_reads_back_and_says_who_had_ended() {
        for text in ["10:10:", "10:20:10,14,19", "1:18446744073709551615:7"] {
            assert_eq!(Snapshot::parse(text).expect(text).to_string(), text);
        }
        let snapshot = Snapshot::parse("10:20:10,14").expect("a snapshot");
        let seen: Vec<u64> = (8..22).filter(|xid| snapshot.sees(*xid)).collect();
        assert_eq!(seen, [8, 9, 11, 12, 13, 15, 16, 17, 18, 19]);
    }

    #[test]
    fn a_slots_snapshot_may_begin_beyond_its_end() {
        // PostgreSQL 18 returned this for an imported snapshot, but refuses it as a `pg_snapshot`.
        let snapshot = Snapshot::parse("941:939:").expect("a snapshot");
        assert_eq!(snapshot.to_string(), "941:941:");
        assert!(snapshot.sees(940) && !snapshot.sees(941));
    }

    #[test]
    fn nonsense_is_refused() {
        let texts = [
            "",
            "10",
            "10:20",
            "10:20:10:",
            "10:20:9",
            "10:20:20",
            "10:20:14,12",
            "10:20:12,12",
            "10:20:,",
            "a:20:",
            "+1:20:",
            "-1:20:",
            "1:18446744073709551616:",
        ];
        for text in texts {
            assert!(Snapshot::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_later_snapshot_sees_what_an_earlier_one_did() {
        let snapshot = |text| Snapshot::parse(text).expect("a snapshot");
        let earlier = snapshot("10:20:10,14");
        assert!(earlier.is_within(&snapshot("14:21:14")));
        assert!(earlier.is_within(&earlier));
        assert!(!snapshot("14:21:14").is_within(&earlier));
        // Transaction 12 has ended in `earlier` but is open here, so this snapshot can't be a later
        // one.
        assert!(!earlier.is_within(&snapshot("10:21:12")));
    }
}

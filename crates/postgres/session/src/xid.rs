//! Compares transaction ids in queries, also those of frozen rows.

/// Expands to SQL that converts a 32-bit transaction id to the newest `bigint` that it can stand
/// for. The result is negative if the cluster is too young for that id.
///
/// A frozen row keeps its `xmin` while the ids wrap around, so `age(xmin)` is negative for half of
/// each cycle. This takes such a row for old. Open transactions may be ahead of the snapshot, so it
/// allows for 2^20 ids that have not ended yet. The schema's function `widen_xid` does the same,
/// but a relay has no right to call it.
#[macro_export]
macro_rules! widen_xid {
    ($xid:literal) => {
        concat!(
            "((SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint + 1048576)
            - (((SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint + 1048576) - ",
            $xid,
            "::text::bigint) & 4294967295))"
        )
    };
}

//! Embeds the statements that the store sends, one file each in `sql/`.
//!
//! Invariant: all other SQL installs or removes a schema, or reads a user's table (`table/`). So
//! tests that check these files cover everything that an append or the outbox's relay sends. The
//! files name the schema as `[changefeed]` (`names.rs`).

macro_rules! texts {
    ($($name:ident = $file:literal;)*) => {
        $(pub(crate) const $name: &str = include_str!(concat!("sql/", $file, ".sql"));)*

        /// Every statement with its file's name.
        #[cfg(test)]
        pub(crate) const ALL: &[(&str, &str)] = &[$(($file, $name)),*];
    };
}

texts! {
    ADVICE = "advice";
    APPEND = "append";
    APPEND_AT = "append_at";
    APPEND_KNOWN = "append_known";
    BEGIN = "begin";
    CANCEL = "cancel";
    CHECKPOINT_ADVANCE = "checkpoint_advance";
    CHECKPOINT_FILTERED = "checkpoint_filtered";
    CHECKPOINT_FINISH = "checkpoint_finish";
    CHECKPOINT_FOREIGN = "checkpoint_foreign";
    CHECKPOINT_PROGRESS = "checkpoint_progress";
    CHECKPOINT_READ = "checkpoint_read";
    CHECKPOINT_REMOVE = "checkpoint_remove";
    CHECKPOINT_ROUND = "checkpoint_round";
    COMMIT = "commit";
    DEAD_LETTER_AT = "dead_letter_at";
    DEAD_LETTER_ATTEMPTS = "dead_letter_attempts";
    DEAD_LETTER_BLOCKED = "dead_letter_blocked";
    DEAD_LETTER_BLOCKING = "dead_letter_blocking";
    DEAD_LETTER_COUNT = "dead_letter_count";
    DEAD_LETTER_DISCARD = "dead_letter_discard";
    DEAD_LETTER_HEADS = "dead_letter_heads";
    DEAD_LETTER_LIST = "dead_letter_list";
    DEAD_LETTER_PARK = "dead_letter_park";
    DEAD_LETTER_REFUSE = "dead_letter_refuse";
    DEAD_LETTER_RELEASED = "dead_letter_released";
    DEAD_LETTER_RESOLVE = "dead_letter_resolve";
    DEAD_LETTER_TRANSIT = "dead_letter_transit";
    DOCUMENT_EXPIRE = "document_expire";
    DOCUMENT_PAGE = "document_page";
    DOCUMENT_READ = "document_read";
    DOCUMENT_SAVE = "document_save";
    FEED_CHECK = "feed_check";
    FEED_POSITION = "feed_position";
    FEED_READ = "feed_read";
    HISTORY_INSERT = "history_insert";
    HISTORY_READ = "history_read";
    IDENTITY = "identity";
    INBOX_FIRST_TIME = "inbox_first_time";
    INBOX_PRUNE = "inbox_prune";
    INIT_LOCK = "init_lock";
    LATER_COUNT = "later_count";
    LATER_FIND = "later_find";
    LATER_LIST = "later_list";
    LATER_MOVE = "later_move";
    LEASE_ACQUIRE = "lease_acquire";
    LEASE_HEARTBEAT = "lease_heartbeat";
    LEASE_JOIN = "lease_join";
    LEASE_LEAVE = "lease_leave";
    LEASE_LIST = "lease_list";
    LEASE_RELAYS = "lease_relays";
    LEASE_RELEASE = "lease_release";
    PARTITION_COUNTS = "partition_counts";
    PARTITION_FIRST = "partition_first";
    PARTITION_RAISE = "partition_raise";
    PARTITION_SUCCESSORS = "partition_successors";
    PARTITIONS_OF_CONSUMER = "partitions_of_consumer";
    RATE_RESERVE = "rate_reserve";
    RECORD_DELETE = "record_delete";
    RECORD_READ = "record_read";
    RECORD_WRITE = "record_write";
    RETENTION_HOLD = "retention_hold";
    RETENTION_PRUNE = "retention_prune";
    ROLLBACK = "rollback";
    SESSION = "session";
    VERSION = "version";
}

/// Returns a statement with [`FEED_CHECK`] in place of each comment `-- {check}`.
pub(crate) fn insert_check(statement: &str) -> String {
    statement.replace("-- {check}\n", FEED_CHECK)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The parser's tests check the files in the folder, whereas the store sends the files in the
    /// list. So both must be the same.
    #[test]
    fn every_file_is_in_the_list_and_says_what_it_locks() {
        let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/src/sql");
        let files = std::fs::read_dir(folder).expect("the folder is there").count();
        assert_eq!(ALL.len(), files);
        for (name, text) in ALL {
            let head = text.lines().take_while(|line| line.starts_with("--")).count();
            assert!(head > 0 || text.lines().count() < 5, "{name}: say what it locks");
            assert!(text.lines().all(|line| line.len() <= 100), "{name}: a long line");
        }
    }
}

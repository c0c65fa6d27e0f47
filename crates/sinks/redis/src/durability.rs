//! Finds the settings with which a server loses or repeats events that it has confirmed.
//!
//! Invariant: a setting that the server does not report is no finding.

use std::collections::HashMap;

use postrider_core::Notice;

use crate::codes;

/// What a server reports about how it keeps its data.
pub(crate) struct Durability {
    /// The fields of `INFO`.
    pub(crate) info: HashMap<String, String>,
    /// The answer to `CONFIG GET`.
    pub(crate) settings: HashMap<String, String>,
    /// Whether the append-only file was off at the previous inspection.
    pub(crate) lacked_log: bool,
}

impl Durability {
    pub(crate) fn is(&self, name: &str, value: &str) -> bool {
        self.info.get(name).is_some_and(|found| found == value)
    }

    fn is_service(&self, name: &str) -> bool {
        self.info.get("os").is_some_and(|system| system.starts_with(name))
    }

    /// Returns whether the service stores each write outside the server before it answers.
    pub(crate) fn has_own_log(&self) -> bool {
        self.is_service("Amazon MemoryDB")
    }

    /// Returns whether a restart would find no append-only file. After `CONFIG SET appendonly yes`,
    /// that is so until the first rewrite has ended.
    pub(crate) fn lacks_log(&self) -> bool {
        let is_rewriting =
            self.is("aof_rewrite_in_progress", "1") || self.is("aof_rewrite_scheduled", "1");
        let is_first = self.lacked_log || self.is("aof_current_size", "0");
        self.is("aof_enabled", "0") || (is_rewriting && is_first)
    }

    /// Returns a finding if the server evicts streams, or the Redis keys that detect duplicates.
    pub(crate) fn advise_on_eviction(&self, has_seen_keys: bool) -> Option<Notice> {
        // A service that does not report its limit still has one.
        let policy = self.info.get("maxmemory_policy").filter(|_| !self.is("maxmemory", "0"))?;
        let (code, result) = if policy.starts_with("allkeys-") {
            (codes::REDIS_EVICTION, "drops whole streams, including unread events")
        } else if policy.starts_with("volatile-") && has_seen_keys {
            // These policies evict only what expires, and a stream does not.
            (codes::REDIS_DUPLICATES, "forgets event ids, so an event may be appended twice")
        } else {
            return None;
        };
        let text = format!("maxmemory-policy is {policy}: when memory is low, the server {result}");
        Some(code.notice(text).with_remedy(code.remedy))
    }

    /// Returns a note if the server hides a setting that decides about a crash.
    pub(crate) fn advise_on_hidden(&self, has_replica: bool) -> Option<Notice> {
        let hidden = if self.has_own_log() || self.lacks_log() {
            return None;
        } else if !self.info.contains_key("aof_enabled") {
            "appendonly"
        } else if !has_replica && !self.settings.contains_key("appendfsync") {
            "appendfsync"
        } else {
            return None;
        };
        Some(codes::REDIS_UNCHECKED.notice(format!("the server does not report {hidden}")))
    }

    /// Returns the findings about a crash. `has_replica` says that the sink confirms an event only
    /// when a replica has it too.
    pub(crate) fn advise_on_crashes(&self, has_replica: bool) -> Vec<Notice> {
        // A replica does not replace the file: a primary that restarts before a failover comes back
        // empty, and its replicas copy that. ElastiCache offers no file, and promotes the replica.
        if self.has_own_log() || (has_replica && self.is_service("Amazon ElastiCache")) {
            return Vec::new();
        }
        if self.lacks_log() {
            let (state, remedy) = if !self.is("aof_enabled", "0") {
                ("is still writing its first file", "wait until it has finished")
            } else if self.is_service("Amazon ElastiCache") {
                ("is off", "add a replica, and let the sink wait for it")
            } else {
                ("is off", codes::REDIS_PERSISTENCE.remedy)
            };
            let text = format!(
                "appendonly {state}: confirmed events are lost if the server stops before its \
                 next snapshot"
            );
            return vec![codes::REDIS_PERSISTENCE.notice(text).with_remedy(remedy)];
        }
        let mut findings = Vec::new();
        if has_replica {
            return findings;
        }
        if let Some(other) = self.settings.get("appendfsync").filter(|fsync| *fsync != "always") {
            let text = format!(
                "appendfsync is {other}, and the sink waits for no replica: if the server's \
                 machine crashes, the latest confirmed events are lost"
            );
            findings.push(codes::REDIS_FSYNC.notice(text).with_remedy(codes::REDIS_FSYNC.remedy));
        }
        if self.settings.get("no-appendfsync-on-rewrite").is_some_and(|value| value == "yes") {
            let text = "no-appendfsync-on-rewrite is yes: the server does not sync during a log \
                        rewrite or a snapshot, so a machine crash can lose confirmed events";
            let remedy = codes::REDIS_REWRITE.remedy;
            findings.push(codes::REDIS_REWRITE.notice(text).with_remedy(remedy));
        }
        findings
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inspect::parse_info;

    /// Parses `name:value` words, which stand for both `INFO` and the settings.
    fn report(words: &str) -> Durability {
        let info = parse_info(&words.replace(',', "\r\n"));
        Durability { settings: info.clone(), info, lacked_log: false }
    }

    #[test]
    fn a_crash_loses_events_unless_a_disk_or_a_safe_replica_has_them() {
        let [no_log, fsync, rewrite] = ["redis.persistence", "redis.fsync", "redis.rewrite"];
        for (words, alone, with_replica) in [
            ("", &[][..], &[][..]),
            ("aof_enabled:1", &[], &[]),
            ("aof_enabled:1,appendfsync:always,no-appendfsync-on-rewrite:no", &[], &[]),
            ("aof_enabled:1,appendfsync:everysec", &[fsync], &[]),
            ("appendfsync:no,no-appendfsync-on-rewrite:yes", &[fsync, rewrite], &[]),
            ("aof_enabled:0,appendfsync:everysec", &[no_log], &[no_log]),
            ("aof_enabled:1,aof_rewrite_in_progress:1,aof_current_size:0", &[no_log], &[no_log]),
            ("aof_enabled:1,aof_rewrite_in_progress:1,aof_current_size:9", &[], &[]),
            ("aof_enabled:0,os:Amazon ElastiCache", &[no_log], &[]),
            ("aof_enabled:0,os:Amazon MemoryDB", &[], &[]),
        ] {
            for (has_replica, expected) in [(false, alone), (true, with_replica)] {
                let found = report(words).advise_on_crashes(has_replica);
                let found = Vec::from_iter(found.iter().filter_map(Notice::code_id));
                assert_eq!(found, expected, "{words}, {has_replica}");
            }
        }
    }

    #[test]
    fn a_log_that_was_just_turned_on_counts_once_it_is_written() {
        let lacks_log = |words| Durability { lacked_log: true, ..report(words) }.lacks_log();
        assert!(lacks_log("aof_enabled:1,aof_rewrite_scheduled:1,aof_current_size:9"));
        assert!(!lacks_log("aof_enabled:1,aof_rewrite_in_progress:0,aof_current_size:0"));
    }

    #[test]
    fn only_a_policy_for_all_keys_with_a_limit_evicts_events() {
        for (words, has_seen_keys, expected) in [
            ("maxmemory:9,maxmemory_policy:allkeys-lru", false, Some("redis.eviction")),
            ("maxmemory_policy:allkeys-random", true, Some("redis.eviction")),
            ("maxmemory:0,maxmemory_policy:allkeys-lru", true, None),
            ("maxmemory:9,maxmemory_policy:volatile-ttl", true, Some("redis.duplicates")),
            ("maxmemory:9,maxmemory_policy:volatile-ttl", false, None),
            ("maxmemory:9,maxmemory_policy:noeviction", true, None),
            ("", true, None),
        ] {
            let found = report(words).advise_on_eviction(has_seen_keys);
            assert_eq!(found.and_then(|notice| notice.code_id()), expected, "{words}");
        }
    }
}

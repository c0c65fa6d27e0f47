//! The [codes](postrider_core::Code) of this adapter's errors and notices.

pub(crate) use postrider_core::codes::*;

postrider_core::codes! {
    /// The codes of Redis.
    REDIS {
        Connect Problem REDIS_ROLE "redis.role"
            "a Redis replica does not accept events" or "set `url` to the primary";
        Connect Problem REDIS_SENTINEL "redis.sentinel"
            "the sink can't find the primary through Sentinel"
            or "set `url` to a Sentinel, and `sentinel_master` to a name that it monitors";
        Connect Problem REDIS_CLUSTER "redis.cluster"
            "events wait until a node of the cluster serves their stream's slot"
            or "run redis-cli --cluster check, and finish any slot migration";
        Connect Problem REDIS_REPLICAS "redis.replicas"
            "events wait until enough replicas have them"
            or "start the missing replicas, or lower `min_replicas`";
        Connect Problem REDIS_KEY_TYPE "redis.key-type"
            "the sink can add events only to a Redis key of type stream"
            or "rename or delete the Redis key, or set `stream` to another one";
        Safety Problem REDIS_PERSISTENCE "redis.persistence" "a restart loses confirmed events"
            or "run CONFIG SET appendonly yes, then CONFIG SET appendfsync always, and only then \
                add the same settings to redis.conf";
        Safety Problem REDIS_FSYNC "redis.fsync" "a power cut loses confirmed events"
            or "run CONFIG SET appendfsync always, and add the same setting to redis.conf";
        Safety Problem REDIS_REWRITE "redis.rewrite"
            "a power cut while Redis rewrites its append-only file loses confirmed events"
            or "run CONFIG SET no-appendfsync-on-rewrite no, and add the same setting to \
                redis.conf";
        Safety Problem REDIS_EVICTION "redis.eviction"
            "when its memory is full, Redis evicts whole streams"
            or "run CONFIG SET maxmemory-policy noeviction, and add the same setting to redis.conf";
        Safety Problem REDIS_PROMOTION "redis.promotion"
            "a replica can become the primary without events that were confirmed"
            or "grant the login +wait; with Sentinel, set `sentinel_master`";
        Advice Warning REDIS_FAILOVER "redis.failover"
            "even a planned failover may lose confirmed events"
            or "grant the login +role and +wait, and leave `wait_for_replicas` on";
        Optional Note REDIS_MIN_REPLICAS "redis.min-replicas"
            "a crash of the primary loses the events that a replica has missed"
            or "set `min_replicas` to the number of replicas";
        Advice Warning REDIS_DUPLICATES "redis.duplicates"
            "when its memory is full, Redis evicts the Redis keys that detect duplicates"
            or "run CONFIG SET maxmemory-policy noeviction, and add the same setting to redis.conf";
        Optional Note REDIS_UNCHECKED "redis.unchecked"
            "the sink cannot see whether a crash loses confirmed events"
            => "make sure that the server has appendonly yes and appendfsync always, or grant \
                the login +info and +config|get";
        Delivery Problem REDIS_SIZE "redis.size" "the server refuses events of this size"
            => "run CONFIG SET proto-max-bulk-len 512mb, and add the same setting to redis.conf";
        Delivery Problem REDIS_MEMORY "redis.memory" "events wait until the broker has free space"
            => "raise maxmemory, or use XTRIM to remove events that were already read";
    }
}

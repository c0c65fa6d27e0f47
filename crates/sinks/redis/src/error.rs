//! Converts the server's errors and the client's failures into errors of the right kind.
//!
//! Invariant: an outage parks nothing. A fault of the event is permanent. A fault of one stream, or
//! full memory, is throttled, because the relay would park an event with a transient error while
//! others go on. A fault of the server or connection is transient, because then nothing is
//! confirmed.
//!
//! | the server says | kind |
//! |---|---|
//! | a text is longer than `proto-max-bulk-len`, an entry is too large | permanent |
//! | no such stream, and `create_streams` is off | as `unroutable` says |
//! | the stream's key holds something else, the login may not use it | throttled |
//! | out of memory (`OOM`) | throttled |
//! | anything transient at one of several shards | throttled |
//! | anything else: read-only, loading, busy, no replicas, refused, connection lost | transient |

use postrider_core::{Error, ErrorKind, Evidence, Unroutable};
use redis::RedisError;

use crate::codes;

/// Returns the error for an event whose stream does not exist.
pub(crate) fn unroutable_error(how: Unroutable, stream: &str) -> Error {
    how.to_error(format!("the stream {stream} does not exist"))
        .with_remedy("create it, or set create_streams = true")
        .with_code(codes::SINK_DESTINATION)
}

/// Returns the error for an event with a field that exceeds the server's `proto-max-bulk-len`.
pub(crate) fn too_large_error(bytes: usize, limit: usize) -> Error {
    Error::permanent(format!(
        "a field of the event has {bytes} bytes, but the server's proto-max-bulk-len allows only \
         {limit}"
    ))
    .with_code(codes::REDIS_SIZE)
}

/// Returns the error for events that were not sent, because `MAX_CALLS_IN_FLIGHT` calls stayed
/// unanswered until the deadline.
pub(crate) fn no_permit_error() -> Error {
    Error::throttled(
        "the event was not sent: too many earlier requests are still waiting for an answer",
    )
}

pub(crate) fn connect_timeout_error() -> Error {
    Error::transient("connect to Redis: there was no answer in time").with_code(codes::NET_CONNECT)
}

/// Returns the error for a Sentinel that was given as the server.
pub(crate) fn sentinel_error() -> Error {
    Error::transient("url: the server is a Sentinel, which stores no events")
        .with_remedy("set sentinel_master to the name of its primary")
        .with_code(codes::REDIS_SENTINEL)
}

pub(crate) fn cluster_error(text: &'static str) -> Error {
    Error::transient(text).with_code(codes::REDIS_CLUSTER)
}

/// Turns a transient error into a throttled one, so that the outage of one shard does not park its
/// events while the other shards confirm theirs.
pub(crate) fn throttle_shard_error(error: &mut Error) {
    // The relay already waits for an unsafe server.
    if error.kind() == ErrorKind::Transient && !error.is_unsafe_destination() {
        *error = Error::throttled("wait for the stream's shard").with_source(error.clone());
    }
}

/// Returns whether the error is one that only a sharded server gives. The command did not run.
pub(crate) fn is_from_shard(error: &RedisError) -> bool {
    match error.code() {
        // A proxy may put its own code first.
        Some("ERR") => error.detail().is_some_and(|detail| detail.starts_with("CROSSSLOT")),
        code => matches!(code, Some("MOVED" | "ASK" | "CROSSSLOT")),
    }
}

/// Returns whether the login may run the command, but not on one of the Redis keys that it names.
pub(crate) fn is_forbidden_key(error: &RedisError) -> bool {
    is_forbidden(error) && error.detail().is_some_and(|detail| detail.contains("to access"))
}

/// Returns whether the server refused a command for a missing permission, before it ran it.
pub(crate) fn is_forbidden(error: &RedisError) -> bool {
    error.code() == Some("NOPERM")
}

/// Returns whether the server refused a command because of its size, before it ran it.
pub(crate) fn is_too_large(error: &RedisError) -> bool {
    error.code() == Some("ERR") && error.detail().is_some_and(is_size_error)
}

fn is_size_error(detail: &str) -> bool {
    detail.contains("invalid bulk length") || detail.contains("too large")
}

/// Returns whether a new connection may lead to a server that accepts events. Except for `ERR`,
/// only the code decides, because an error's text may repeat a stream's name.
fn needs_reconnect(code: &str, detail: &str) -> bool {
    match code {
        // The server is a replica now, or has lost its replicas or its disk, which often starts a
        // failover. With the last two codes, the login has changed.
        "READONLY" | "MASTERDOWN" | "NOREPLICAS" | "MISCONF" | "CLUSTERDOWN" | "NOAUTH"
        | "WRONGPASS" => true,
        "ERR" => is_stale_replica(detail),
        _ => false,
    }
}

/// Recognises a replica without a primary on older servers, which run the script but refuse its
/// commands.
fn is_stale_replica(detail: &str) -> bool {
    detail.contains("stale replica")
}

/// Applies [`needs_reconnect`] to the script's answer for one event.
pub(crate) fn answer_needs_reconnect(text: &str) -> bool {
    let (code, detail) = split_code(text);
    needs_reconnect(code, detail)
}

/// Applies [`needs_reconnect`] to the error of a call.
pub(crate) fn error_needs_reconnect(error: &RedisError) -> bool {
    error.code().is_some_and(|code| needs_reconnect(code, error.detail().unwrap_or_default()))
}

/// Returns the error for an event that the script reported as failed.
pub(crate) fn script_error(text: &str, stream: &str) -> Error {
    let (code, detail) = split_code(text);
    from_server("append to a stream", code, detail, Some(stream))
}

/// Splits an error into code and text. Older servers put the script's name and a dash first.
fn split_code(text: &str) -> (&str, &str) {
    let is_code = |word: &str| word.len() >= 3 && word.bytes().all(|b| b.is_ascii_uppercase());
    for word in text.split(' ').take(4) {
        let code = word.trim_start_matches('-');
        if is_code(code) {
            let after = text.split_once(word).map_or("", |(_, after)| after);
            return (code, after.trim_start());
        }
    }
    ("ERR", text)
}

/// Returns the error for a call with events. `stream` is set if the call had only one stream.
pub(crate) fn call_error(error: &RedisError, stream: Option<&str>) -> Error {
    command_error("append to a stream", error, stream)
}

/// Returns the error for a command; `what` names the action.
pub(crate) fn redis_error(what: &'static str, error: &RedisError) -> Error {
    command_error(what, error, None)
}

fn command_error(what: &'static str, error: &RedisError, stream: Option<&str>) -> Error {
    match error.code() {
        Some(code) => from_server(what, code, error.detail().unwrap_or_default(), stream),
        None => Error::transient(what).with_source(describe_error(error)),
    }
}

/// Returns the error for a connection that could not be made.
pub(crate) fn connect_error(error: RedisError) -> Error {
    let refused =
        || Error::transient("connect to Redis: the login is refused").with_code(codes::NET_LOGIN);
    let meaning = match error.kind() {
        redis::ErrorKind::AuthenticationFailed => refused(),
        redis::ErrorKind::RESP3NotSupported => {
            Error::transient("connect to Redis: the server is older than version 6.2")
        }
        _ if matches!(error.code(), Some("WRONGPASS" | "NOAUTH" | "NOPERM")) => refused(),
        // If the URL has a database, a Sentinel refuses SELECT before it can be asked for its mode.
        _ if error.detail().is_some_and(is_select_unknown) => sentinel_error(),
        _ => return redis_error("connect to Redis", &error),
    };
    let text = describe_error(&error);
    meaning.with_evidence(Evidence::new(error.code().unwrap_or_default(), &text)).with_source(text)
}

fn is_select_unknown(detail: &str) -> bool {
    detail.starts_with("unknown command") && without_arguments(detail).contains("SELECT")
}

fn from_server(what: &str, code: &str, detail: &str, stream: Option<&str>) -> Error {
    let error = match code {
        "OOM" => Error::throttled("the server's memory is used up (maxmemory)")
            .with_code(codes::REDIS_MEMORY),
        "ERR" if is_size_error(detail) => {
            Error::permanent("the event is larger than the server allows")
                .with_code(codes::REDIS_SIZE)
        }
        "WRONGTYPE" => {
            let stream = stream.unwrap_or("named in `stream`");
            Error::throttled(format!("the key {stream} is not a stream"))
                .with_remedy("rename or delete it, or set `stream` to another key")
                .with_code(codes::REDIS_KEY_TYPE)
        }
        "READONLY" => Error::transient(
            "the server is a replica now and does not accept events; waiting for the primary",
        )
        .with_code(codes::REDIS_ROLE),
        "LOADING" => Error::transient("the server is loading its data"),
        "BUSY" => Error::transient("the server is busy running a script"),
        "MASTERDOWN" | "ERR" if code == "MASTERDOWN" || is_stale_replica(detail) => {
            Error::transient("the server is a replica that has lost its primary")
                .with_code(codes::REDIS_ROLE)
        }
        "NOREPLICAS" => Error::transient(
            "the server has too few replicas to accept writes (min-replicas-to-write)",
        ),
        "MISCONF" => Error::transient("the server can't write to its disk"),
        "NOAUTH" | "WRONGPASS" => {
            Error::transient("the login is refused").with_code(codes::NET_LOGIN)
        }
        // Redis 7.0 reports a forbidden command inside a script this way.
        "ERR" if detail.contains("The user executing the script can't") => {
            describe_missing_permission(stream)
        }
        "NOPERM" => describe_missing_permission(stream),
        "TRYAGAIN" => cluster_error("the Redis Cluster is migrating the stream's slot"),
        "CLUSTERDOWN" => cluster_error("the Redis Cluster does not serve the stream's slot"),
        "MOVED" | "ASK" => cluster_error("the Redis Cluster announces an invalid address"),
        "CROSSSLOT" => cluster_error("the server has slots like a Redis Cluster; retrying by slot"),
        _ => Error::transient(what.to_owned()),
    };
    let detail = without_arguments(detail);
    error.with_evidence(Evidence::new(code, detail)).with_source(format!("{code} {detail}"))
}

/// Returns the error for a missing permission. It is throttled if it concerns one stream, because
/// other streams may still work, and otherwise transient.
fn describe_missing_permission(stream: Option<&str>) -> Error {
    match stream {
        Some(stream) => {
            let text = format!(
                "the user lacks a permission to append to the stream {stream}, or to set the \
                 Redis keys for duplicate detection"
            );
            Error::throttled(text)
        }
        None => Error::transient("the user lacks a permission").with_remedy("check its ACL rules"),
    }
    .with_code(codes::SINK_RIGHTS)
}

/// Removes the arguments that the server repeats in its error for an unknown command.
fn without_arguments(detail: &str) -> &str {
    detail.split(", with args").next().unwrap_or_default()
}

fn describe_error(error: &RedisError) -> String {
    without_arguments(&error.to_string()).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    const THROTTLED: ErrorKind = ErrorKind::Throttled { retry_after: None };

    /// The texts are those of Redis 7.0.15 and 6.0.
    #[test]
    fn each_answer_has_its_kind() {
        for (text, kind, part) in [
            ("OOM command not allowed when used memory > 'maxmemory'.", THROTTLED, "maxmemory"),
            ("@user_script: 15: -OOM command not allowed", THROTTLED, "maxmemory"),
            ("READONLY You can't write against a read only replica.", ErrorKind::Transient, "prim"),
            ("-READONLY You can't write", ErrorKind::Transient, "replica"),
            ("LOADING Redis is loading the dataset in memory", ErrorKind::Transient, "loading"),
            ("BUSY Redis is busy running a script.", ErrorKind::Transient, "busy"),
            ("MASTERDOWN Link with MASTER is down", ErrorKind::Transient, "lost its primary"),
            ("Can not execute the command on a stale replica", ErrorKind::Transient, "lost its pr"),
            ("NOREPLICAS Not enough good replicas", ErrorKind::Transient, "too few replicas"),
            ("MISCONF Errors writing to the AOF file", ErrorKind::Transient, "disk"),
            ("NOAUTH Authentication required.", ErrorKind::Transient, "login"),
            ("WRONGPASS invalid username-password pair", ErrorKind::Transient, "login"),
            ("NOPERM ACL failure in script", THROTTLED, "permission"),
            ("ERR The user executing the script can't run", THROTTLED, "permission"),
            ("WRONGTYPE Operation against a key", THROTTLED, "the key orders is not a stream"),
            ("MOVED 866 10.0.0.1:6379", ErrorKind::Transient, "Redis Cluster"),
            ("CROSSSLOT Keys in request don't hash", ErrorKind::Transient, "Redis Cluster"),
            ("CLUSTERDOWN Hash slot not served", ErrorKind::Transient, "Redis Cluster"),
            ("TRYAGAIN Multiple keys request", ErrorKind::Transient, "Redis Cluster"),
            ("ERR Protocol error: invalid bulk length", ErrorKind::Permanent, "larger"),
            ("ERR Elements are too large to be stored", ErrorKind::Permanent, "larger"),
            ("ERR The stream has exhausted the last possible ID", ErrorKind::Transient, "last"),
            ("anything", ErrorKind::Transient, "append to a stream: ERR anything"),
        ] {
            let error = script_error(text, "orders");
            assert_eq!(error.kind(), kind, "{text}");
            assert!(error.chain().contains(part), "{text}: {}", error.chain());
        }
    }

    #[test]
    fn the_code_alone_tells_to_leave_a_server() {
        for (text, leaves) in [
            ("READONLY You can't write against a read only replica.", true),
            ("@user_script: 15: -READONLY You can't write", true),
            ("MASTERDOWN Link with MASTER is down", true),
            ("@user_script: 10: Can not execute the command on a stale replica", true),
            ("NOREPLICAS Not enough good replicas to write.", true),
            ("MISCONF Errors writing to the AOF file", true),
            ("NOAUTH Authentication required.", true),
            ("OOM command not allowed", false),
            ("LOADING Redis is loading the dataset in memory", false),
            ("ERR The READONLY stream has exhausted the last possible ID", false),
            ("WRONGTYPE Operation against READONLY", false),
        ] {
            assert_eq!(answer_needs_reconnect(text), leaves, "{text}");
        }
    }

    #[test]
    fn a_missing_stream_is_waited_for_or_parks() {
        let of = |how| unroutable_error(how, "orders").kind();
        assert_eq!(of(Unroutable::Retry), THROTTLED);
        assert_eq!(of(Unroutable::Park), ErrorKind::Permanent);
    }

    #[test]
    fn a_login_without_permission_for_no_stream_in_particular_is_an_outage() {
        let error = from_server("inspect the stream", "NOPERM", "no", None);
        assert_eq!(error.kind(), ErrorKind::Transient);
    }

    #[test]
    fn no_argument_of_a_command_is_repeated() {
        let text = "ERR unknown command 'EVALSHA', with args beginning with: '9f1' 'hunter2'";
        let shown = script_error(text, "orders").chain();
        assert!(shown.contains("EVALSHA") && !shown.contains("hunter2"), "{shown}");
    }
}

//! Runs init, begin, commit and abort for a transactional producer, and converts their failures.
//!
//! Invariant: after a step has failed, the producer is not used again.

use std::time::Duration;

use postrider_core::{Error, Result};
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::producer::Producer as _;

use crate::codes;
use crate::connect::Producer;
use crate::error::add_evidence;

/// Ends the transaction that an earlier producer with this id left open, and fences that producer.
pub(crate) fn init(producer: &Producer, timeout: Duration) -> Result<()> {
    producer.inner().init_transactions(timeout).map_err(|error| transaction_error(&error, producer))
}

pub(crate) fn begin(producer: &Producer) -> Result<()> {
    producer.inner().begin_transaction().map_err(|error| transaction_error(&error, producer))
}

pub(crate) fn commit(producer: &Producer, timeout: Duration) -> Result<()> {
    let result = producer.inner().commit_transaction(timeout);
    result.map_err(|error| transaction_error(&error, producer))
}

/// How a transaction has ended.
#[derive(PartialEq, Eq)]
pub(crate) enum TransactionEnd {
    /// The transaction was committed or aborted, and the producer can begin another.
    Clean,
    /// The login may not write to one of the transaction's topics. The client then purges all
    /// records without naming that topic, and the producer can no longer be used.
    Denied,
}

/// Aborts a transaction in which a record failed with `code`.
pub(crate) fn abort(producer: &Producer, code: Code, timeout: Duration) -> Result<TransactionEnd> {
    match producer.fatal_code() {
        fatal if is_fenced(code) || fatal.is_some_and(is_fenced) => return Err(fenced_error()),
        Some(_) => {
            return Err(Error::transient("the producer had a fatal error and will be replaced"));
        }
        None => {}
    }
    // Beginning a transaction inside another always fails, but its error shows why the open
    // transaction has failed.
    let cause = producer.inner().begin_transaction().err().and_then(|it| it.rdkafka_error_code());
    match producer.inner().abort_transaction(timeout) {
        // The brokers refuse to abort a transaction that they did not allow to begin.
        _ if cause == Some(Code::TopicAuthorizationFailed) => Ok(TransactionEnd::Denied),
        Ok(()) => Ok(TransactionEnd::Clean),
        Err(error) => Err(transaction_error(&error, producer)),
    }
}

/// Returns whether the client dropped a record because its transaction failed.
pub(crate) fn is_purged(code: Code) -> bool {
    // `State` means that the client enqueues nothing more, because the transaction has failed.
    matches!(code, Code::PurgeQueue | Code::PurgeInflight | Code::State)
}

pub(crate) fn is_fenced(code: Code) -> bool {
    matches!(code, Code::Fenced | Code::ProducerFenced | Code::InvalidProducerEpoch)
}

pub(crate) fn fenced_error() -> Error {
    Error::fenced("another relay has taken over this partition")
}

/// Converts the failure of a transaction step into an error.
fn transaction_error(error: &KafkaError, producer: &Producer) -> Error {
    let codes = [error.rdkafka_error_code(), producer.fatal_code()];
    if codes.into_iter().flatten().any(is_fenced) {
        return fenced_error();
    }
    if codes.contains(&Some(Code::TransactionalIdAuthorizationFailed)) {
        let remedy =
            "grant it Write and Describe on all ids that start with the value of `transactions`";
        let denied = Error::throttled("the user may not use the transactional id");
        let denied = denied.with_remedy(remedy).with_code(codes::SINK_RIGHTS);
        return add_evidence(denied, Code::TransactionalIdAuthorizationFailed);
    }
    let (_, last_error) = producer.health();
    let text = "the transaction's outcome is unknown; the sink checks it before the next \
         transaction";
    let unknown =
        Error::transient(text).with_source(last_error.unwrap_or_else(|| error.to_string()));
    codes.into_iter().flatten().fold(unknown, add_evidence)
}

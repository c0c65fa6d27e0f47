//! Runs init, begin, commit and abort for a transactional producer, and converts their failures.
//! Every step blocks.
//!
//! Invariant: a failure of a step is no event's fault, so its error never parks an event.

use std::thread::sleep;
use std::time::{Duration, Instant};

use postrider_core::{Error, Result};
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::producer::Producer as _;

use crate::codes;
use crate::connect::Producer;
use crate::error::{add_evidence, delivery_error};
use crate::fence::ID_PREFIX;

/// How long an abort may take. If it fails, the next producer with the id aborts the transaction.
pub(crate) const ABORT_TIME: Duration = Duration::from_secs(2);
/// How often, and for how long, a commit looks whether the client has freed the reported records.
const FREED_POLL: (Duration, Duration) = (Duration::from_micros(50), Duration::from_millis(100));
const FENCED: &str = "another producer has taken the sink's transactional id";
/// The remedy that needs no change at the brokers.
const WITHOUT: &str = "or set transactions = false on the sink, with which a delayed event can \
    arrive after newer events of its key";

/// Ends the transaction that an earlier producer with this id left open, and fences that producer.
pub(crate) fn init(producer: &Producer, timeout: Duration) -> Result<(), Code> {
    let result = producer.inner().init_transactions(timeout);
    result.map_err(|error| producer.fatal_code().unwrap_or_else(|| to_code(&error)))
}

pub(crate) fn begin(producer: &Producer) -> Result<()> {
    let result = producer.inner().begin_transaction();
    result.map_err(|error| transaction_error(to_code(&error), producer))
}

/// Commits a transaction whose records all have their reports, and begins the next.
pub(crate) fn commit(producer: &Producer, timeout: Duration) -> Result<()> {
    // The client frees a record just after its report. A commit that finds one sleeps for 100 ms.
    let start = Instant::now();
    while producer.inner().in_flight_count() > 0 && start.elapsed() < FREED_POLL.1 {
        sleep(FREED_POLL.0);
    }
    let result = producer.inner().commit_transaction(timeout);
    result.map_err(|error| transaction_error(to_code(&error), producer))?;
    begin(producer)
}

/// Returns why the open transaction has failed, if the client knows.
pub(crate) fn find_cause(producer: &Producer) -> Option<Code> {
    // Beginning a transaction inside another always fails, but with the other's error.
    let cause = producer.inner().begin_transaction().err().map(|error| to_code(&error));
    cause.filter(|code| *code != Code::State)
}

/// Tries to abort the open transaction, and returns why it had failed.
pub(crate) fn abort(producer: &Producer) -> Option<Code> {
    let cause = find_cause(producer);
    let _ = producer.inner().abort_transaction(ABORT_TIME);
    cause
}

fn to_code(error: &KafkaError) -> Code {
    error.rdkafka_error_code().unwrap_or(Code::Unknown)
}

fn is_fenced(code: Code) -> bool {
    matches!(code, Code::Fenced | Code::ProducerFenced | Code::InvalidProducerEpoch)
}

/// Returns whether a record failed because of its transaction or its producer, and so says nothing
/// about its event.
pub(crate) fn is_transaction_wide(code: Code) -> bool {
    is_fenced(code)
        || matches!(
            code,
            Code::PurgeQueue
                | Code::PurgeInflight
                | Code::State
                | Code::Fatal
                | Code::Inconsistent
                | Code::OutOfOrderSequenceNumber
                | Code::UnknownProducerId
                | Code::InvalidProducerIdMapping
                | Code::InvalidTransactionalState
                | Code::ConcurrentTransactions
                | Code::CoordinatorLoadInProgress
                | Code::CoordinatorNotAvailable
                | Code::NotCoordinator
                | Code::TransactionalIdAuthorizationFailed
        )
}

/// Converts the failure of `init` with brokers that answer other requests.
pub(crate) fn init_error(code: Code, id: &str, waited: Duration) -> Error {
    let refuse = |problem: String, remedy: &str| {
        let error = Error::unsupported(problem).with_remedy(format!("{remedy}; {WITHOUT}"));
        error.with_code(codes::KAFKA_TRANSACTIONS)
    };
    let error = match code {
        Code::TransactionalIdAuthorizationFailed | Code::ClusterAuthorizationFailed => refuse(
            format!("the user may not use the transactional id {id:?}"),
            &format!(
                "grant it Write and Describe on the transactional ids that begin with {}",
                if id.contains(' ') { "the value of `transactions`" } else { ID_PREFIX }
            ),
        ),
        Code::InvalidTransactionTimeout => refuse(
            "the brokers refuse the timeout of the sink's transactions".to_owned(),
            "raise their transaction.max.timeout.ms to twice the sink's timeout plus 20 s",
        ),
        Code::ConcurrentTransactions => Error::throttled(
            "the brokers cannot end an earlier transaction: one of its partitions may lack its \
             leader or in-sync replicas",
        )
        .with_code(codes::KAFKA_IN_SYNC),
        Code::CoordinatorLoadInProgress | Code::NotCoordinator => {
            Error::throttled("the brokers are changing their coordinator of transactions")
        }
        code if is_fenced(code) => fenced_error(),
        _ => refuse(
            format!("the brokers have not started transactions within {waited:?} ({code})"),
            "with fewer than three brokers, set their transaction.state.log.replication.factor and \
             transaction.state.log.min.isr to 1; otherwise start the brokers that are down, or use \
             brokers that have transactions",
        ),
    };
    add_evidence(error, code)
}

/// Returns whether a transaction failed because another producer has its id.
pub(crate) fn is_fenced_error(error: &Error) -> bool {
    error.problem() == FENCED
}

fn fenced_error() -> Error {
    Error::throttled(FENCED).with_remedy(
        "if this lasts, stop the relay that sends a copy of this database to the same topics, or \
         that has the same name in `transactions`",
    )
}

/// Converts the code with which a transaction failed into an error.
pub(crate) fn transaction_error(code: Code, producer: &Producer) -> Error {
    let (all_down, last_error) = producer.health();
    if is_fenced(code) || producer.fatal_code().is_some_and(is_fenced) {
        return fenced_error();
    }
    if all_down {
        return delivery_error(Code::MessageTimedOut, "", (all_down, last_error));
    }
    let text = "the transaction has failed, and its events may or may not be stored";
    let error = Error::throttled(text);
    add_evidence(error.with_source(last_error.unwrap_or_else(|| code.to_string())), code)
}

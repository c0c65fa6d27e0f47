//! Benchmarks of Postrider: `cargo xtask bench NAME`.
//!
//! Invariant: a goal is judged on a median, and a ratio's baseline is taken in the same run.

mod all;
mod changes;
mod cosmos;
mod drain_process;
mod end_to_end;
mod figure;
mod fixtures;
mod fleet;
mod latency;
mod machine;
mod mysql;
mod postgres;
mod receiver;
mod routing;
mod servicebus;
mod sinks;
mod wal;

use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand};
use figure::{Options, Report};

/// The packaged binary's allocator, for the relay and for the bare clients alike.
#[cfg(all(target_arch = "x86_64", target_os = "linux", target_env = "gnu"))]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Measures Postrider on this machine.
///
/// Examples:
///   cargo xtask bench sinks            a table
///   cargo xtask bench sinks --json     a JSON line for each figure
///   cargo xtask bench sinks --check    exit 1 when a goal is missed
///   cargo xtask bench postgres-feed --figure drain
///   cargo xtask bench sinks --against main    pairs of runs with another revision
///   cargo xtask bench all --quick      every figure, against the last release
///   cargo xtask bench build            what a cold build costs; --rev REV for another revision
#[derive(Parser)]
#[command(name = "cargo xtask bench", verbatim_doc_comment)]
struct Cli {
    #[command(subcommand)]
    bench: Bench,
    #[command(flatten)]
    options: Options,
}

#[derive(Subcommand)]
enum Bench {
    /// Every benchmark, compared with the last release's results in harness/bench/results.
    All(all::Args),
    /// PostgreSQL, on a server that the benchmark starts: draining, idling, the cost to writers,
    /// long transactions, pruning.
    PostgresFeed(postgres::Args),
    /// PostgreSQL's write-ahead log as a source: draining against pg_recvlogical, start,
    /// recovery without the slot, one large transaction, memory.
    PostgresWal(wal::Args),
    /// Every change of a table as a source: inserts and updates against pg_recvlogical, a snapshot
    /// against COPY, raw and as JSON, one large transaction, memory; into NATS and Kafka against
    /// Debezium.
    PostgresChanges(changes::Args),
    /// MySQL or MariaDB: appends against a plain insert, draining against a SKIP LOCKED poller,
    /// memory, and whether writers wait for the relay's locks.
    Mysql(mysql::Args),
    /// Draining beside a million events for later, and through a filter that passes 1 %; on SQLite,
    /// PostgreSQL and MySQL.
    Routing,
    /// Latency at 2, 50 and 1,000 events a second, and the database's cost, against a loop that
    /// polls every 20 ms; on PostgreSQL, MySQL and SQLite.
    Latency(latency::Args),
    /// Deleting 200,000 expired events with the default settings, and the p99 of appends meanwhile,
    /// against a relay that has nothing to delete; on PostgreSQL, MySQL and SQLite.
    Retention(latency::retention::Args),
    /// Azure Cosmos DB as a source, against Microsoft's emulator: draining against the SDK's change
    /// feed by itself, and the request charges of draining, idling and saving an event.
    Cosmos,
    /// Azure Service Bus as a sink, against the emulator: batches by session against one message
    /// awaited after another and against a bare AMQP loop, and with latency added.
    Servicebus,
    /// NATS JetStream, RabbitMQ, Kafka, Redis Streams and webhooks as sinks: a relay from memory
    /// against the same client library that sends the same messages in a tight loop; round trips.
    Sinks,
    /// PostgreSQL's write-ahead log into NATS JetStream and Kafka, against Debezium and mq-bridge:
    /// draining, latency, lost events, instructions and allocations. Also its feed into a webhook.
    EndToEnd(end_to_end::Args),
    /// The real binary on 500 PostgreSQL databases. Its figures: "first start", "idle fleet and
    /// sizing", "idle processes", "wake", "active" and "bad member".
    Fleet(fleet::Args),
    /// Part of `mysql` and `routing`: a relay in a process of its own.
    #[command(hide = true)]
    StoreDrain(drain_process::Args),
    /// Part of `postgres-wal`: a relay in a process of its own, which prints its measurements.
    #[command(hide = true)]
    WalDrain(wal::DrainArgs),
    /// Part of `postgres-changes`: a relay in a process of its own.
    #[command(hide = true)]
    ChangesRelay(changes::RelayArgs),
    /// Part of `end-to-end`: a relay in a process of its own, until its standard input ends.
    #[command(hide = true)]
    RelayProcess(end_to_end::RelayArgs),
}

fn main() -> Result<ExitCode> {
    let Cli { bench, options } = Cli::parse();
    let runs = options.runs();
    let smoke = options.smoke;
    let measure = |name, run: &dyn Fn(&mut Report) -> Result<()>| {
        let mut report = Report::new(name, options.clone());
        run(&mut report).map(|()| report.end())
    };
    let succeed = |()| ExitCode::SUCCESS;
    match bench {
        Bench::All(args) => all::run(&options, &args),
        Bench::PostgresFeed(args) => {
            measure("postgres-feed", &|report| postgres::run(report, &args, runs, smoke))
        }
        Bench::PostgresWal(args) => {
            measure("postgres-wal", &|report| wal::run(report, &args, runs, smoke))
        }
        Bench::PostgresChanges(args) => {
            measure("postgres-changes", &|report| changes::run(report, &args, runs, smoke))
        }
        Bench::Mysql(args) => measure("mysql", &|report| mysql::run(report, &args, runs)),
        Bench::Routing => measure("routing", &|report| routing::run(report, runs)),
        Bench::Latency(args) => measure("latency", &|report| latency::run(report, &args, runs)),
        Bench::Retention(args) => {
            measure("retention", &|report| latency::retention::run(report, &args, runs))
        }
        Bench::Cosmos => measure("cosmos", &|report| cosmos::run(report, runs, smoke)),
        Bench::Servicebus => measure("servicebus", &|report| servicebus::run(report, runs, smoke)),
        Bench::Sinks => measure("sinks", &|report| sinks::run(report, runs, smoke)),
        Bench::EndToEnd(args) => {
            measure("end-to-end", &|report| end_to_end::run(report, &args, runs, smoke))
        }
        Bench::Fleet(args) => measure("fleet", &|report| fleet::run(report, &args, runs)),
        Bench::StoreDrain(args) => drain_process::drain_and_report(&args).map(succeed),
        Bench::WalDrain(args) => wal::drain_and_report(&args).map(succeed),
        Bench::ChangesRelay(args) => changes::run_relay(&args).map(succeed),
        Bench::RelayProcess(args) => end_to_end::relay_until_input_ends(&args).map(succeed),
    }
}

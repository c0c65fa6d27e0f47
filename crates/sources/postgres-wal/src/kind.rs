//! The adapter for `kind = "postgres-wal"`.
//!
//! Invariant: each sink needs an explicit `from`; there is no default starting point.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use postrider_adapter::{
    Checklist, CodeGroups, Declare, Examination, FileContent, Finding, Location, Log, LogConsumer,
    LogMirror, LogStatus, Migration, MirrorConsumer, MirrorState, OpenSource, Opening,
    ProbeRequest, Remover, ScratchSettings, ServerAdministration, SourceAdapter, TableHealth,
    TlsEndpoint, Writer, describe_if_public, examine_file, run_bounded,
};
use postrider_core::{
    ConsumerName, Error, GroupName, Notice, RelayStore, Result, SchemaOnOpen, StartFrom, Step,
};
use postrider_settings::{Key, Section, Settings};
use postrider_store_postgres::kind::{
    FeedKind, collect_advice, describe_outbox, examine_database, format_tool_script,
    list_address_advice, list_unused_slots, read_given_payload, wrap_store,
};
use postrider_store_postgres::{PostgresConfig, PostgresStore};

use crate::setup::format_publication;
use crate::{
    MirrorReport, MirrorTarget, PostgresWal, SlotStatus, WalConfig, WalReport, codes,
    prepare_removal, wal_schema_sql,
};

/// The shortest time over which the log's growth is measured. A report is reused for this long.
const MIN_RATE_SPAN: Duration = Duration::from_secs(1);

/// The settings of the database and of its log, which share one section.
pub struct WalSource {
    database: PostgresConfig,
    log: WalConfig,
}

impl Settings for WalSource {
    const DOC: &str = WalConfig::DOC;

    /// Leaves out the settings `partitions` and `tick_interval`, which do not apply to the log.
    fn keys() -> Vec<&'static Key> {
        let mut keys = [PostgresConfig::keys(), WalConfig::keys()].concat();
        keys.retain(|key| !["partitions", "tick_interval"].contains(&key.name));
        keys
    }

    fn read(section: &Section) -> Self {
        let database = PostgresConfig::read(section);
        let mut log = WalConfig::read(section);
        log.mirror_database = log.mirror_database.map(|mirror| mirror.tls(database.tls.clone()));
        for target in log.mirrors.0.values_mut() {
            match target {
                MirrorTarget::File(path) => *path = section.folder.join(&*path),
                MirrorTarget::Database(mirror) => mirror.tls = database.tls.clone(),
            }
        }
        Self { database, log }
    }

    fn check_ranges(&self) -> Result<()> {
        self.database.check_ranges().and(self.log.check_ranges())
    }
}

/// An outbox in PostgreSQL that is read from the write-ahead log.
pub struct WalKind;

impl Declare for WalKind {
    type Settings = WalSource;
    const CODES: CodeGroups = &[
        codes::NETWORK,
        codes::LOGINS,
        codes::POSTGRES,
        codes::SOURCES,
        codes::POSTGRES_LOG,
        codes::WAL,
        codes::POSTGRES_OUTBOX,
    ];
}

#[async_trait]
impl SourceAdapter for WalKind {
    fn describe(&self, section: &Section) -> String {
        describe_outbox("postgres-wal", &PostgresConfig::read(section))
    }

    fn check(&self, section: &Section) -> Result<()> {
        let config = WalSource::read(section);
        config.database.check()?;
        config.log.check(&config.database.outbox)
    }

    fn check_start(&self, from: Option<&StartFrom>) -> Result<()> {
        let refuse = |what: &str| {
            Error::unsupported(format!("is {what}, which postgres-wal does not support"))
                .with_remedy("use \"oldest\" or \"now\"")
        };
        match from {
            Some(StartFrom::Oldest | StartFrom::Now) => Ok(()),
            None => Err(Error::permanent("is missing").with_remedy(
                "with kind = \"postgres-wal\" each sink needs a starting point: set from = \
                 \"oldest\" (all events in the outbox) or from = \"now\"",
            )),
            Some(StartFrom::Time(_)) => Err(refuse("a time")),
            Some(StartFrom::After(_)) => Err(refuse("a position")),
        }
    }

    fn check_serve(&self, section: &Section) -> Result<()> {
        if WalSource::read(section).log.messages.is_some() {
            return Err(Error::unsupported(
                "the HTTP feed reads only the outbox table, so it cannot serve events that are \
                 written as WAL messages",
            )
            .with_remedy("append to the table, or remove [serve]"));
        }
        Ok(())
    }

    fn list_weak_settings(&self, section: &Section) -> Vec<Notice> {
        let WalSource { database, log } = WalSource::read(section);
        let mut found = list_address_advice(&database, "url");
        if let Some(mirror) = &log.mirror_database {
            found.extend(list_address_advice(mirror, "mirror_url"));
        }
        for (name, target) in &log.mirrors.0 {
            let key = format!("mirrors.{name}");
            match target {
                MirrorTarget::File(path) => {
                    let prefix = format!("{key}: ");
                    found.extend(describe_if_public(path).map(|notice| notice.prefixed(&prefix)));
                }
                MirrorTarget::Database(mirror) => found.extend(list_address_advice(mirror, &key)),
            }
        }
        found
    }

    fn format_schema_sql(&self, section: &Section) -> Result<String> {
        let config = WalSource::read(section);
        wal_schema_sql(&config.database, &config.log)
    }

    fn format_migration(&self, section: &Section, migration: Migration<'_>) -> Result<String> {
        let config = WalSource::read(section);
        let publication = format_publication(&config.database, &config.log)?;
        let statements = &Vec::from_iter((migration.from == 0).then_some(publication));
        format_tool_script(&config.database, Migration { statements, ..migration })
    }

    async fn install(&self, section: &Section, is_outbox_only: bool) -> Result<Vec<String>> {
        FeedKind.install(section, is_outbox_only).await
    }

    fn prepare_removal(&self, section: &Section) -> Result<Box<dyn Remover>> {
        let config = WalSource::read(section);
        Ok(Box::new(prepare_removal(&config.database, &config.log)?))
    }

    fn locate(&self, section: &Section) -> Option<Location> {
        FeedKind.locate(section)
    }

    fn administration(&self) -> Option<&'static dyn ServerAdministration> {
        FeedKind.administration()
    }

    fn list_member_defaults(&self) -> &'static [(&'static str, i64)] {
        FeedKind.list_member_defaults()
    }

    fn count_connections(&self, section: &Section, sinks: usize) -> usize {
        // Besides the pool, there are the stream, its separate SQL connection, and a catch-up for
        // each sink.
        PostgresConfig::read(section).connections + 2 + sinks
    }

    async fn open(&self, opening: Opening<'_>) -> Result<OpenSource> {
        let config = WalSource::read(opening.section);
        let store = PostgresStore::open(config.database.on_open(opening.schema)).await?;
        postrider_store_postgres::tables::Database(store.clone()).check_features().await?;
        let payload = read_given_payload(opening.section);
        let rows = config.log.messages.is_none().then(|| Arc::new(store.clone()) as _);
        let selection = opening.section.selection().to_owned();
        let wal = PostgresWal::with_selection(store.clone(), config.log, selection)?;
        if opening.schema == SchemaOnOpen::Migrate {
            wal.prepare().await?;
        }
        let watch = Arc::new(SlotMonitor { wal: wal.clone(), seen: Mutex::default() });
        let log = Some(Arc::clone(&watch) as _);
        let opened = wrap_store(store, opening, move |store, scope| {
            let watch = Arc::clone(&watch);
            async move {
                let (report, lost_in) = watch.read_report().await?;
                let of_log = watch.wal.advice(&report, lost_in).await?;
                let mut advice = collect_advice(&store, of_log.weaker, payload, scope).await?;
                advice.attention.extend(of_log.attention);
                let own = [watch.wal.slot().to_owned()];
                advice.attention.extend(list_unused_slots(&store, &own).await?);
                let mirrors = watch.wal.mirrors().await;
                advice.attention.extend(mirrors.iter().filter_map(describe_problem));
                Ok(advice)
            }
        });
        Ok(OpenSource { store: wal.relay_store(), source: Arc::new(wal), log, rows, ..opened })
    }

    async fn examine(&self, asked: Examination<'_>, checklist: &mut Checklist) -> bool {
        let WalSource { database, mut log } = WalSource::read(asked.section);
        for (_, target) in log.list_mirrors() {
            if let MirrorTarget::File(file) = target {
                examine_file(checklist, file, FileContent::Plain).await;
            }
        }
        // The check below (`ready`) would write to the mirrors, so it runs without them. The doctor
        // reads them later, when it collects advice.
        (log.mirror_file, log.mirror_database) = (None, None);
        log.mirrors.0.clear();
        let Some(store) = examine_database(database, asked, checklist).await else {
            return false;
        };
        let ready = run_bounded(async { PostgresWal::new(store, log)?.ready().await }).await;
        checklist.record_step(Step::Log, codes::WAL_START, ready);
        true
    }

    async fn examine_group(
        &self,
        opened: &OpenSource,
        group: &GroupName,
        checklist: &mut Checklist,
    ) -> Result<()> {
        FeedKind.examine_group(opened, group, checklist).await
    }

    fn list_tls_endpoints(&self, section: &Section) -> Vec<TlsEndpoint> {
        FeedKind.list_tls_endpoints(section)
    }

    /// Offers `init` as a safe repair if the publication is missing. The doctor checks the
    /// publication only if the schema is current, so `init` would upgrade nothing.
    fn describe_safe_init(&self, checklist: &Checklist) -> Option<&'static str> {
        let is_missing = checklist.has_finding(codes::PUBLICATION_MISSING);
        is_missing.then_some("create the publication, as init does")
    }

    fn plan_probe(&self, _: &Section, probe: &ProbeRequest<'_>) -> Result<ScratchSettings> {
        let set = ["schema", "slot", "publication"].map(|key| (key, probe.name));
        let unset = &["outbox", "messages", "mirrors", "mirror_file", "mirror_url"];
        Ok(ScratchSettings::new(&set, unset))
    }

    async fn find_probe_harm(&self, section: &Section) -> Result<Option<Finding>> {
        FeedKind.find_probe_harm(section).await
    }

    fn explain_probe_refusal(&self, error: &Error) -> Option<Finding> {
        FeedKind.explain_probe_refusal(error)
    }

    async fn open_writer(&self, section: &Section) -> Result<Writer> {
        FeedKind.open_writer(section).await
    }

    async fn remove_probe(&self, section: &Section, name: &str) -> Result<()> {
        FeedKind.remove_probe(section, name).await
    }
}

/// Reports the slot's state, and caches the latest report.
struct SlotMonitor {
    wal: PostgresWal,
    seen: Mutex<Option<(WalReport, Option<Duration>)>>,
}

impl SlotMonitor {
    /// Returns a report that is at most a second old, and when the slot will be lost.
    async fn read_report(&self) -> Result<(WalReport, Option<Duration>)> {
        let seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let mut before = match seen {
            Some(seen) if seen.0.taken_at.elapsed() < MIN_RATE_SPAN => return Ok(seen),
            seen => seen.map(|(report, _)| report),
        };
        let mut report = self.wal.report().await?;
        if before.is_none() && report.safe_bytes.is_some() {
            tokio::time::sleep(MIN_RATE_SPAN).await;
            before = Some(std::mem::replace(&mut report, self.wal.report().await?));
        }
        let lost_in = before.and_then(|before| report.lost_in(&before));
        *self.seen.lock().unwrap_or_else(PoisonError::into_inner) = Some((report.clone(), lost_in));
        Ok((report, lost_in))
    }
}

/// Returns the process that reads a slot, and why the slot can't be read.
pub fn describe_slot(slot: &SlotStatus) -> (Option<i32>, Option<String>) {
    match slot {
        SlotStatus::Active(pid) => (Some(*pid), None),
        SlotStatus::Lost(why) => (None, Some(why.clone())),
        SlotStatus::Foreign(why) => (None, Some(why.to_string())),
        _ => (None, None),
    }
}

fn describe_problem(mirror: &MirrorReport) -> Option<Notice> {
    let why = mirror.trouble.as_ref()?;
    let (name, place) = (&mirror.name, &mirror.place);
    let mut notice =
        why.clone().prefixed(&format!("mirror {name} ({place}) can't be read or written: "));
    notice.code = Some(codes::WAL_MIRROR);
    Some(notice)
}

#[async_trait]
impl Log for SlotMonitor {
    fn table_store(&self) -> Option<RelayStore> {
        Some(Arc::new(self.wal.store().clone()).into())
    }

    fn describe_setup(&self) -> String {
        format!(
            "publication {:?} includes the outbox; a run creates replication slot {:?} if missing",
            self.wal.publication(),
            self.wal.slot()
        )
    }

    async fn check_ready(&self) -> Result<()> {
        self.wal.ready().await
    }

    async fn read_mirrors(&self) -> Vec<LogMirror> {
        let convert = |report: MirrorReport| {
            let consumers = report.consumers.into_iter().map(|one| MirrorConsumer {
                name: one.consumer,
                place: one.place,
                age: one.age,
            });
            let consumers = consumers.collect();
            let problem = report.trouble.map(String::from);
            LogMirror { name: report.name, place: report.place, consumers, problem }
        };
        self.wal.mirrors().await.into_iter().map(convert).collect()
    }

    fn list_mirror_states(&self) -> Vec<MirrorState> {
        let name =
            |(consumer, behind): (ConsumerName, Duration)| (consumer.as_str().to_owned(), behind);
        let states = self.wal.mirror_states().into_iter().map(|state| MirrorState {
            name: state.name,
            place: state.place,
            behind: state.behind.into_iter().map(name).collect(),
            is_failing: state.trouble.is_some(),
        });
        states.collect()
    }

    async fn read_status(&self) -> Result<LogStatus> {
        let (report, lost_in) = self.read_report().await?;
        let counts = self.wal.counts();
        let state = report.slot.word();
        let (reader, detail) = describe_slot(&report.slot);
        let consumers = report.consumers.into_iter().map(|one| LogConsumer {
            name: one.consumer.as_str().to_owned(),
            place: one.place,
            lag_bytes: one.lag_bytes,
            catches_up: one.catches_up,
            slot: None,
        });
        let problems = Vec::from_iter(report.stall);
        Ok(LogStatus {
            slot: self.wal.slot().to_owned(),
            state,
            detail,
            reader,
            wal_status: report.wal_status,
            head: report.head,
            retained_bytes: report.retained_bytes,
            safe_bytes: report.safe_bytes,
            lag_bytes: report.lag_bytes,
            lost_in,
            consumers: consumers.collect(),
            catch_ups: Some(counts.catch_ups),
            reconnects: counts.reconnects,
            unknown_messages: Some(counts.unknown_messages),
            tables: Some(TableHealth { blocked: 0, unpublished: 0, unsupported: 0, problems }),
        })
    }
}

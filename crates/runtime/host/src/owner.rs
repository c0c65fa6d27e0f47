//! Records which route or member an outbox serves, and refuses every other.
//!
//! The owner is the last holder of a lease that nobody renews. Every store can keep a lease, and
//! grants it to only one of two that ask at once. A file's single route records no owner, even if
//! a program names it: the commands read the same file, and would not know that name.
//! Invariant: a recorded owner changes only by [`take_over`], or in a blank copy of its outbox.

use std::time::Duration;

use anyhow::{Context, Result};
use postrider_adapter::OpenSource;
use postrider_adapter::fleet_codes::{FLEET_OWNER, FLEET_SAME_DATABASE};
use postrider_core::{
    Acquired, ActiveControl, BatchLimit, Control, Error, GroupName, HeldLease, PartitionId,
    Position, RelayId, SchemaOnOpen,
};
use sha2::{Digest, Sha256};

use crate::config::Config;
use crate::control::Operator;
use crate::error::{NotReady, SourceContext, Usage};

const GROUP: &str = "postrider/owners";
/// The name that is stored as the outbox's owner after `postrider init --take-over` with a file
/// whose single route has no name. No route can have this name.
pub(crate) const NOBODY: &str = "(nobody)";
/// A drain of the relay with this name stops a fleet's member, so that its outbox can be removed.
/// The name is a stored format.
pub const REMOVAL: &str = "removal";
/// How long one route's claim to own an outbox blocks other routes' claims. It must outlast the
/// time between another process's read of the owner and that process's own claim.
const CLAIM_TTL: Duration = Duration::from_secs(60);

/// Returns the group and the partition of the lease whose holder is the route or member that owns
/// the outbox.
pub(crate) fn name_lease(config: &Config) -> (&'static str, String) {
    // The group's name is hashed, because it may be too long for a partition's name.
    (GROUP, hash_name(config.group.as_str()))
}

pub(crate) fn is_removal(active: &ActiveControl) -> bool {
    matches!(&active.control, Control::Drain { relay, .. } if relay.as_str() == REMOVAL)
}

fn hash_name(name: &str) -> String {
    Sha256::digest(name)[..8].iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns a hash of the names of the database and of its outbox. The server's address is left out,
/// because one server often has several.
fn name_place(config: &Config) -> Option<String> {
    let at = config.source.adapter.locate(&config.source.section)?;
    Some(hash_name(&format!("{}\0{}", at.database, at.outbox)))
}

/// Returns whether the outbox has no event, has never delivered one, and has no running relay.
async fn is_blank(opened: &OpenSource, config: &Config) -> Result<bool, Error> {
    let progress = opened.store.checkpoints.progress().await?;
    if progress.iter().any(|one| one.checkpoint.published > 0 || one.parked > 0)
        || !opened.store.leases.relays(&config.group).await?.is_empty()
    {
        return Ok(false);
    }
    if !config.source.adapter.has_outbox() {
        return Ok(true);
    }
    if let Some(later) = opened.feed.later_events()
        && later.count_later().await?.waiting > 0
    {
        return Ok(false);
    }
    let limit = BatchLimit { records: 1, bytes: 1 };
    for partition in opened.feed.list_partitions().await? {
        // This makes every committed event readable.
        opened.feed.mark(&partition.id).await?;
        if !opened.feed.read(&partition.id, &Position::START, limit).await?.entries.is_empty() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The lease that records an outbox's owner, or its place, for one group of relays.
struct Record<'a> {
    opened: &'a OpenSource,
    group: GroupName,
    partition: PartitionId,
}

impl<'a> Record<'a> {
    fn locate(opened: &'a OpenSource, config: &Config) -> Result<Self, Error> {
        let (group, partition) = name_lease(config);
        Ok(Self { opened, group: GroupName::new(group)?, partition: PartitionId::new(partition)? })
    }

    /// Returns the record of where the outbox was when its owner last used it.
    fn locate_place(&self) -> Result<Self, Error> {
        let partition = PartitionId::new(format!("{}-place", self.partition))?;
        Ok(Self { opened: self.opened, group: self.group.clone(), partition })
    }

    /// Returns the owner's lease if this is a blank copy of another's outbox, such as a new
    /// tenant's copy of a template. Such a copy has no event that could reach the wrong sink.
    async fn find_copied_owner(&self, config: &Config) -> Result<Option<HeldLease>, Error> {
        let is_other = |lease: &HeldLease| Some(lease.holder().as_str()) != config.route();
        let Some(lease) = self.read().await?.filter(is_other) else { return Ok(None) };
        let places = self.locate_place()?.read_owner().await?.zip(name_place(config));
        if places.is_none_or(|(recorded, own)| recorded == own) {
            return Ok(None);
        }
        match is_blank(self.opened, config).await {
            Err(error) if !error.is_retryable() => Ok(None),
            is_blank => Ok(is_blank?.then_some(lease)),
        }
    }

    async fn write_place(&self, config: &Config) -> Result<(), Error> {
        let Some(place) = name_place(config) else { return Ok(()) };
        let record = self.locate_place()?;
        match record.read().await? {
            Some(lease) if lease.holder().as_str() == place => return Ok(()),
            Some(lease) => self.opened.store.leases.release(&lease).await?,
            None => {}
        }
        record.write(&place).await.map(drop)
    }

    async fn read(&self) -> Result<Option<HeldLease>, Error> {
        let leases = self.opened.store.leases.leases(&self.group).await?;
        let own = leases.into_iter().find(|lease| lease.partition == self.partition);
        Ok(own.map(|own| {
            HeldLease::granted(self.group.clone(), own.partition, own.holder, own.epoch)
        }))
    }

    async fn read_owner(&self) -> Result<Option<String>, Error> {
        let holder = self.read().await?.map(|lease| lease.holder().to_string());
        Ok(holder.filter(|holder| holder != NOBODY))
    }

    /// Claims the outbox for `name`, and returns the resulting owner. The owner is another name if
    /// that name has just claimed the outbox.
    async fn write(&self, name: &str) -> Result<String, Error> {
        let leases = &self.opened.store.leases;
        match leases.acquire(&self.group, &self.partition, &RelayId::new(name)?, CLAIM_TTL).await? {
            Acquired::Busy { holder, .. } => return Ok(holder.to_string()),
            Acquired::Held(lease) if name == NOBODY => leases.release(&lease).await?,
            Acquired::Held(_) => {}
        }
        Ok(name.to_owned())
    }
}

fn compare(owner: Option<String>, config: &Config) -> Result<(), Error> {
    let Some(owner) = owner.filter(|owner| Some(owner.as_str()) != config.route()) else {
        return Ok(());
    };
    let flag = if config.member().is_some() { "member" } else { "route" };
    let selection = config.route().map(|name| format!(" --{flag} {name}")).unwrap_or_default();
    let remedy = format!(
        "correct the address. If it is a copy, or {owner} is stopped and its events should go to \
         this configuration's sinks, run postrider init --take-over{selection}"
    );
    let error = Error::permanent(format!("this outbox belongs to the route or member {owner}"));
    Err(error.with_remedy(remedy).with_code(FLEET_OWNER))
}

/// Refuses the outbox if it belongs to another route or member.
///
/// # Errors
/// When the outbox has another owner, or the store fails. A role that may not read the leases
/// passes the check, because it cannot deliver either.
pub async fn check(opened: &OpenSource, config: &Config) -> Result<(), Error> {
    let record = Record::locate(opened, config)?;
    let verdict = match record.read_owner().await {
        Err(error) if !error.is_retryable() => Ok(()),
        owner => compare(owner?, config),
    };
    if verdict.is_err() && record.find_copied_owner(config).await?.is_some() {
        return Ok(());
    }
    verdict
}

/// Runs [`check`] before the `init` of a source that captures table changes. That `init` would
/// replace the captured tables of the route that owns the source with this file's tables. The
/// `init` of an outbox makes the same changes for any file, so a later check is enough for an
/// outbox.
///
/// # Errors
/// When the source has another owner. A database that cannot be opened yet is left to `init`.
pub async fn check_before_init(config: &Config) -> Result<()> {
    if config.source.adapter.has_outbox() {
        return Ok(());
    }
    let Ok(opened) = config.open(SchemaOnOpen::Require).await else { return Ok(()) };
    check(&opened, config).await.with_context(|| NotReady(format!("use {}", opened.shown)))
}

/// Like [`check`], but an outbox without an owner becomes this route's or member's.
///
/// # Errors
/// As [`check`]. Also when the outbox has no owner and `is_contested` says that another member has
/// the same address, because choosing between the two would be a guess. Also during a removal.
pub async fn claim(opened: &OpenSource, config: &Config, is_contested: bool) -> Result<()> {
    let claim = async {
        if config.member().is_some()
            && opened.store.read_controls().await.is_ok_and(|all| all.iter().any(is_removal))
        {
            let member = config.format_selection();
            let remedy = format!("to keep it, run postrider resume --relay {REMOVAL}{member}");
            return Err(Error::permanent("the outbox is being removed").with_remedy(remedy));
        }
        let record = Record::locate(opened, config)?;
        if !is_contested && let Some(copied) = record.find_copied_owner(config).await? {
            opened.store.leases.release(&copied).await?;
            let route = if config.is_single() { None } else { config.route() };
            record.write(route.unwrap_or(NOBODY)).await?;
        }
        let owner = match (record.read_owner().await?, config.route()) {
            (None, Some(_)) if is_contested => {
                let error = Error::permanent("another member has this outbox");
                let code = FLEET_SAME_DATABASE;
                return Err(error.with_remedy(code.remedy).with_code(code));
            }
            (None, Some(name)) if !config.is_single() => Some(record.write(name).await?),
            (owner, _) => owner,
        };
        if owner.is_some() && owner.as_deref() == config.route() {
            record.write_place(config).await?;
        }
        compare(owner, config)
    };
    claim.await.with_context(|| NotReady(format!("use {}", opened.shown)))
}

/// Makes the operator's route or member the outbox's owner. Returns the former owner, or `None` if
/// no other route or member owned the outbox.
///
/// # Errors
/// While a relay runs on the outbox, because that relay would keep delivering to the former owner's
/// sinks.
pub async fn take_over(operator: &Operator<'_>) -> Result<Option<String>> {
    let Operator { opened, config, .. } = operator;
    let record = Record::locate(opened, config)?;
    let name = config.route().unwrap_or(NOBODY);
    let former = record.read().await.source_context("read the outbox's owner")?;
    let Some(former) = former.filter(|lease| ![name, NOBODY].contains(&lease.holder().as_str()))
    else {
        return Ok(None);
    };
    let owner = former.holder().to_string();
    let leases = &opened.store.leases;
    if !leases.relays(&config.group).await.source_context("list the relays")?.is_empty() {
        let text =
            format!("a relay still delivers this outbox for {owner}; stop it, and try again");
        return Err(Usage(text).into());
    }
    leases.release(&former).await.source_context("release the outbox")?;
    record.write(name).await.source_context("record the outbox's owner")?;
    operator.record_done("take over", format!("from {owner} to {name}")).await;
    Ok(Some(owner))
}

//! A relay's work in the database of `[fleet.control]`: it leases slots (sets of members),
//! answers requests to reload, records its version and configuration, and shares its summary.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use anyhow::Result;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use postrider_core::{Action, Notice, RelayStore};
use postrider_relay::{Placement, RelayOptions, Slots, SystemClock};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::board::Concern;
use super::context::{LoadResult, Message};
use super::roster::ConfigWatcher;
use super::sharing::Participant;
use crate::config::{Config, FleetTemplate};
use crate::history_format::{RelaySetup, STARTED, format_detail, format_request_reason};
use crate::presence::Presence;
use crate::reload::{RECORD_TIMEOUT, find_request};
use crate::start::{generate_relay_id, wait_for_source};

/// Returns the future that leases this relay's slots (sets of members) in the control database
/// until `stop`, and reports each change of the slots to the supervisor.
pub(super) fn join(
    watcher: &ConfigWatcher,
    fleet: &FleetTemplate,
    control: Config,
    stop: CancellationToken,
) -> Result<BoxFuture<'static, ()>> {
    let mut options = RelayOptions::new(control.group.clone(), generate_relay_id()?);
    options.lease_ttl = control.relay.lease_ttl;
    let placement = Placement::new(&options, fleet.settings.slots, Arc::new(SystemClock))?;
    let context = Arc::clone(&watcher.context);
    let this = Participant {
        context: Arc::clone(&context),
        group: Placement::name_group(&control.group, fleet.settings.slots)?,
        relay: options.relay,
        codes: control.kinds.list_codes(),
    };
    let requests = placement.subscribe();
    context.board().relay = Some(this.relay.clone());
    let detail = format_detail(&fleet.template, &[]);
    let setup = Some(RelaySetup::of(&fleet.template));
    let start = LoadResult { request: 0, verb: STARTED, detail, setup };
    let route = watcher.options.clone();
    let mut slots = placement.subscribe();
    // The supervisor must get the slots before the first list of members. Otherwise it would start
    // every member, including those of other relays.
    context.send(Message::SlotsChanged(slots.borrow_and_update().clone()));
    Ok(Box::pin(async move {
        let show = |problem| context.board().set_problem(Concern::OpeningControl, problem);
        let report = |why: Notice| show(Some(why.prefixed("cannot use the control database: ")));
        let open = wait_for_source(&control, &route, &report).then(async |opened| {
            show(None);
            // If reading the controls fails, an old request looks new and causes one needless
            // reload.
            let controls = opened.store.read_controls().await.unwrap_or_default();
            (opened.store, find_request(&controls, &this.group))
        });
        let open = open.boxed().shared();
        let store = open.clone().map(|(store, _)| store);
        let follow = async {
            while slots.changed().await.is_ok() {
                context.send(Message::SlotsChanged(slots.borrow_and_update().clone()));
            }
        };
        let take_part = async {
            let Some((store, handled)) = stop.run_until_cancelled(open).await else { return };
            let mut presence = Presence::new(&store, &this.relay, &this.group);
            let answer = async {
                let answering = async {
                    this.record(&store, &mut presence, start).await;
                    this.answer_reloads(&store, &mut presence, requests, handled).await;
                };
                stop.run_until_cancelled(answering).await;
                presence.withdraw().await;
            };
            tokio::join!(answer, this.share(&store, &stop));
        };
        tokio::join!(placement.run(store, stop.clone()), follow, take_part);
    }))
}

impl Participant {
    /// Triggers a reload for each request in the control database, and records each reload's result
    /// there.
    async fn answer_reloads(
        &self,
        store: &RelayStore,
        presence: &mut Presence,
        mut slots: watch::Receiver<Slots>,
        mut handled: Option<u64>,
    ) {
        let mut last_reload = self.context.last_reload.subscribe();
        // The start's entry is outdated if the file was reloaded while the control database was
        // down, so the last reload's result is recorded too.
        last_reload.mark_changed();
        loop {
            tokio::select! {
                Ok(()) = slots.changed() => {
                    let request = slots.borrow_and_update().reload_request;
                    if let Some(number) = request.filter(|number| Some(*number) != handled) {
                        handled = request;
                        self.context.reload_request.store(number, Ordering::Release);
                        self.context.reload.notify_one();
                    }
                }
                Ok(()) = last_reload.changed() => {
                    let Some(last) = last_reload.borrow_and_update().clone() else { continue };
                    self.record(store, presence, last).await;
                }
                else => return,
            }
        }
    }

    async fn record(&self, store: &RelayStore, presence: &mut Presence, result: LoadResult) {
        let LoadResult { request, verb, detail, setup } = result;
        let reason = if request == 0 { String::new() } else { format_request_reason(request) };
        let action = Action { actor: self.relay.to_string(), verb: verb.into(), detail, reason };
        let record = async {
            if let Some(setup) = setup {
                presence.renew(setup);
                presence.post().await?;
            }
            store.record(&action, &|_| false, &[]).await
        };
        // A failure is ignored, because `Placement`, which leases the slots, reports a database
        // that does not answer.
        let _ = tokio::time::timeout(RECORD_TIMEOUT, record).await;
    }
}

//! Checks the running relays: compares their versions and configurations, and asks the relay on
//! this host whether it is ready.
//!
//! Invariant: no token is sent, and no remedy is taken from an answer, because any program may be
//! listening on the port.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use postrider_adapter::{Checklist, Finding, OpenSource};
use postrider_core::{Clock, Code, ConsumerName, Result, codes};
use postrider_host::build::describe_version;
use postrider_host::config::{Config, FleetTemplate, Listen, USUAL};
use postrider_host::control::read_host_name;
use postrider_host::health::read_reasons;
use postrider_host::setups::{Record, Setups};
use postrider_relay::{Placement, SystemClock};
use serde_json::{Value as Json, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::refusals::Refusal;

const READY_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_ANSWER_BYTES: u64 = 1024 * 1024;
/// The checks for the reasons that `/readyz` gives. The last check takes every reason that matches
/// no other.
const READINESS: [&Code; 5] = [
    codes::RELAY_HALTED,
    codes::RELAY_RETRY_AFTER,
    codes::RELAY_READING,
    codes::RELAY_CHECKPOINTS,
    codes::RELAY_READY,
];

/// Examines the group's live relays, if there are any. Returns the sinks that they report as
/// failing.
pub(crate) async fn examine_relays(
    checklist: &mut Checklist,
    opened: &OpenSource,
    config: &Config,
    refusals: &mut Vec<Refusal>,
) -> Result<Vec<ConsumerName>> {
    let mut failing = Vec::new();
    let live = opened.store.leases.relays(&config.group).await?;
    if live.is_empty() {
        return Ok(failing);
    }
    let setups = Setups::read(&opened.store, &config.group).await?;
    if setups.live.len() < live.len() {
        let reason =
            "cannot compare the relays: some have not recorded their version and configuration";
        checklist.skip(codes::RELAYS_VERSIONS, reason);
        checklist.skip(codes::RELAYS_CONFIGURATIONS, reason);
    }
    compare_setups(checklist, &setups, config);
    // A relay's id starts with the name of its host.
    let host = format!("{}-", read_host_name());
    if live.iter().any(|relay| relay.as_str().starts_with(&host)) {
        examine_readiness(checklist, config, refusals).await;
    }
    for reason in read_reasons(opened, config, &config.group).await {
        let finding = Finding::new(&reason.text, reason.describe_remedy());
        match reason.sink.clone() {
            Some(_) if reason.is_of_event() => checklist.record(reason.effect, Some(finding)),
            Some(sink) if reason.effect == codes::RELAY_READY && reason.is_explained() => {
                // The relay on this host has more details, but cannot give a stuck event's remedy.
                let at = if reason.stuck.is_empty() { refusals.len() } else { 0 };
                refusals.insert(at, Refusal::from_report(sink, reason.code, finding));
            }
            _ if checklist.has_finding(reason.effect) => {}
            _ => checklist.record(reason.effect, Some(finding)),
        }
        failing.extend(reason.sink);
    }
    failing.extend(refusals.iter().filter_map(Refusal::find_failing_sink));
    Ok(failing)
}

/// Compares the versions and configurations that a fleet's relays have recorded in its control
/// database.
pub(crate) async fn examine_fleet_relays(
    checklist: &mut Checklist,
    control: &OpenSource,
    fleet: &FleetTemplate,
) -> Result<()> {
    let group = Placement::name_group(&fleet.template.group, fleet.settings.slots)?;
    compare_setups(checklist, &Setups::read(&control.store, &group).await?, &fleet.template);
    Ok(())
}

/// Fingerprints are compared within one version, because each computes them in its own way.
fn compare_setups(checklist: &mut Checklist, setups: &Setups, config: &Config) {
    let all =
        setups.live.iter().map(|Record { relay, setup, .. }| format!("{relay:?} runs {setup}"));
    let all = Vec::from_iter(all).join(", ");
    let conflict = setups.describe_fresh_conflict(SystemClock.now());
    let conflict = conflict.map(|it| Finding::new(it.problem(), it.remedy().unwrap_or_default()));
    let pairs = setups.live.iter().map(|one| (&one.setup.version, &one.setup.fingerprint));
    let pairs = BTreeSet::from_iter(pairs);
    let versions = BTreeSet::from_iter(pairs.iter().map(|(version, _)| version));
    let (version, own) = (describe_version(), config.compute_fingerprint());
    let is_whole = config.sinks.iter().all(|sink| sink.chosen.section.unresolved.is_empty());
    let is_other = pairs.len() == 1 && pairs.iter().all(|it| *it.0 == version && *it.1 != own);
    checklist.record(codes::RELAYS_CONFIGURATIONS, conflict);
    let is_reported = setups.find_conflict().is_some();
    for (id, is_found, found) in [
        (codes::RELAYS_VERSIONS, versions.len() > 1, all.clone()),
        (codes::RELAYS_CONFIGURATIONS, pairs.len() > versions.len() && !is_reported, all.clone()),
        (
            codes::RELAYS_RELOAD,
            is_other && is_whole && !config.sinks.is_empty(),
            format!("this file has fingerprint {own}, but {all}"),
        ),
    ] {
        checklist.record(id, is_found.then(|| Finding::new(found, id.remedy)));
    }
}

async fn examine_readiness(
    checklist: &mut Checklist,
    config: &Config,
    refusals: &mut Vec<Refusal>,
) {
    let address = match config.admin.listen {
        Listen::Usual => USUAL,
        Listen::At(at) if at.ip().is_unspecified() => (Ipv4Addr::LOCALHOST, at.port()).into(),
        Listen::At(at) => at,
        Listen::Off => return,
    };
    let answer =
        tokio::time::timeout(READY_TIMEOUT, request_readiness(address, config.route())).await;
    let answer = answer.ok().and_then(|answer| answer.ok()).unwrap_or_default();
    let body = answer.split_once("\r\n\r\n").map_or("", |(_, body)| body);
    let Some(reasons) = parse_reasons(body) else {
        return checklist
            .skip(codes::RELAY_READY, &format!("no relay answers at http://{address}"));
    };
    for reason in &reasons {
        let read = |field: &str| reason[field].as_str().unwrap_or_default();
        let effect = READINESS.into_iter().find(|code| code.id == read("effect"));
        let effect = effect.unwrap_or(codes::RELAY_READY);
        let cause = config.kinds.find_code(read("code")).filter(|code| *code != effect);
        let sink = ConsumerName::new(read("sink")).ok().filter(|name| config.has_consumer(name));
        let refusal =
            sink.zip(cause).map(|(sink, code)| Refusal::from_relay(sink, code, read("text")));
        // A reason that is reported under its sink is not repeated under the general `relay.ready`.
        if refusal.is_none() || effect != codes::RELAY_READY {
            let found = format!("the relay at {address} is not ready: {}", read("text"));
            checklist.record(effect, Some(Finding::new(found, effect.remedy)));
        }
        refusals.extend(refusal);
    }
    READINESS.into_iter().for_each(|code| checklist.record(code, None));
}

/// Parses the JSON of `/readyz`. The list is empty if the relay is ready. Returns `None` if the
/// body is not a relay's answer.
fn parse_reasons(body: &str) -> Option<Vec<Json>> {
    let answer: Json = serde_json::from_str(body.lines().next()?).ok()?;
    let (is_ready, mut reasons) =
        (answer["ready"].as_bool()?, answer["reasons"].as_array()?.clone());
    if !is_ready && reasons.is_empty() {
        reasons.push(json!({ "text": "the relay shows the reasons only to clients with a token" }));
    }
    Some(reasons)
}

async fn request_readiness(address: SocketAddr, route: Option<&str>) -> std::io::Result<String> {
    let mut socket = tokio::net::TcpStream::connect(address).await?;
    let member = route.map(|name| format!("&member={name}")).unwrap_or_default();
    let request = format!(
        "GET /readyz?format=json{member} HTTP/1.1\r\nhost: {address}\r\n\
         connection: close\r\n\r\n"
    );
    socket.write_all(request.as_bytes()).await?;
    let mut answer = Vec::new();
    socket.take(MAX_ANSWER_BYTES).read_to_end(&mut answer).await?;
    Ok(String::from_utf8_lossy(&answer).into_owned())
}

//! Runs one attack on one sink or store.
//!
//! Invariant: every variant of the attack is played. A sink's variants run at once, as several
//! sinks of one relay; a store's run in turn, because a relay has one source.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use postrider_servers::hostile::{Attack, Peer, Script};
use postrider_servers::postgres::Server;

use super::flow::{Flow, MEASURED_RATE, UNMEASURED_RATE, read_clock};
use super::relay::Relay;
use super::report::Report;
use super::target::{Role, Target};

/// How long to wait for something that must happen.
const TIMEOUT: Duration = Duration::from_secs(30);
const MAX_QUIET_TIME: Duration = Duration::from_secs(5);
const DATABASE: &str = "outbox.db";

pub(super) struct Runner {
    pub binary: PathBuf,
    /// How long an attack lasts.
    pub time: Duration,
    pub has_rates: bool,
    /// Answers the SQL connections of [`Role::Replication`].
    pub postgres: Option<Server>,
}

impl Runner {
    pub(super) fn run(&self, target: &'static Target, attack: Attack) -> Report {
        let mut report = Report::new(target, attack);
        let scripts = target.protocol.scripts(attack);
        let at_once = if target.role == Role::Sink { scripts.len() } else { 1 };
        for scripts in scripts.chunks(at_once) {
            if let Err(error) = self.run_relay(scripts, &mut report) {
                report.errors.push(format!("{error:#}"));
            }
        }
        report
    }

    fn run_relay(&self, scripts: &[Script], report: &mut Report) -> Result<()> {
        let peers = scripts.iter().map(|script| self.start_peer(script.clone(), report));
        let peers = peers.collect::<Result<Vec<_>>>()?;
        let mut relay = self.start_relay(&peers, report.target, report.attack)?;
        let mut idle_mib = None;
        let result = self.run_phases(&mut relay, &peers, &mut idle_mib, report);
        report.peak_mib = report.peak_mib.max(relay.peak_mib);
        report.growth_mib = report.growth_mib.max(idle_mib.map_or(0, |idle| relay.peak_mib - idle));
        result.map_err(|error| {
            let log = relay.read_log();
            let end = &log[log.ceil_char_boundary(log.len().saturating_sub(300))..];
            anyhow::anyhow!("{error:#}; the log ends with {end:?}")
        })
    }

    fn start_peer(&self, mut script: Script, report: &Report) -> Result<Peer> {
        // TLS hides which connection is for replication. Both kinds share the code for it.
        if let Some(server) = &self.postgres
            && report.target.role == Role::Replication
            && report.attack != Attack::WrongCertificate
        {
            script = script.restrict_to("replication\0database", server.port());
        }
        let peer = Peer::start_with_script(script)?;
        peer.pause();
        Ok(peer)
    }

    fn start_relay(&self, peers: &[Peer], target: &Target, attack: Attack) -> Result<Relay> {
        let mut command = Command::new(&self.binary);
        command.arg("run").args((target.role != Role::Store).then_some("--init"));
        if target.role != Role::Sink {
            let port = peers[0].port();
            command.envs(target.list_variables(attack, port));
            return Relay::start(&mut command, &target.format_settings(attack, port));
        }
        let mut settings = format!("kind = 'sqlite'\nurl = '{DATABASE}'\npartitions = 1");
        for (variant, peer) in peers.iter().enumerate() {
            let keys = target.format_settings(attack, peer.port());
            settings += &format!("\n[[sink]]\nname = 'variant-{variant}'\n{keys}");
        }
        Relay::start(&mut command, &settings)
    }

    fn run_phases(
        &self,
        relay: &mut Relay,
        peers: &[Peer],
        idle_mib: &mut Option<u64>,
        report: &mut Report,
    ) -> Result<()> {
        let is_sink = report.target.role == Role::Sink;
        let flow = is_sink.then(|| self.start_flow(relay)).transpose()?;
        let is_connected = || peers.iter().all(|peer| peer.connections() > 0);
        ensure!(relay.watch(TIMEOUT, is_connected)?, "the relay did not connect");
        let quiet_start = read_clock();
        if is_sink && self.has_rates {
            relay.watch(self.time.min(MAX_QUIET_TIME), || false)?;
        }
        let quiet = quiet_start..read_clock();
        *idle_mib = Some(relay.peak_mib);

        peers.iter().for_each(Peer::resume);
        let is_attacked = || peers.iter().all(|peer| peer.attacks() > 0);
        ensure!(relay.watch(TIMEOUT, is_attacked)?, "the relay did not reach the attack");
        let start = read_clock();
        relay.watch(self.time, || false)?;
        let end = read_clock();
        ensure!(!peers.iter().any(Peer::is_trusted), "the relay accepted the wrong certificate");

        // Without its store, a relay may exit with an error.
        let Some(flow) = flow else { return Ok(()) };
        ensure!(relay.watch(TIMEOUT, || flow.has_passed(end))?, "the other sink gets no events");
        report.rates = self.has_rates.then(|| [flow.measure(quiet), flow.measure(start..end)]);
        Ok(())
    }

    fn start_flow(&self, relay: &mut Relay) -> Result<Flow> {
        let log = relay.locate("log");
        let is_ready = || std::fs::read_to_string(&log).is_ok_and(|log| log.contains("delivering"));
        ensure!(relay.watch(TIMEOUT, is_ready)?, "the relay did not start");
        let rate = if self.has_rates { MEASURED_RATE } else { UNMEASURED_RATE };
        let flow = Flow::start(&relay.locate(DATABASE), relay.take_output()?, rate)?;
        ensure!(
            relay.watch(TIMEOUT, || flow.has_passed(0.0))?,
            "no event arrived before the attack"
        );
        Ok(flow)
    }
}

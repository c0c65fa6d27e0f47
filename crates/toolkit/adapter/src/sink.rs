//! What a route, the doctor and the probe ask of a kind of sink.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use postrider_core::{Error, Notice, Record, Result, Sink, Topic, codes};
use postrider_settings::{Section, Settings, SinkContext, SinkSettings};

use crate::checklist::Checklist;
use crate::endpoint::{TlsEndpoint, describe_host, list_urls};
use crate::kind::{Adapter, Declare};
use crate::preview::Preview;
use crate::probe::{Experiment, Observation, ScratchSettings};
use crate::profile::SinkProfile;
use crate::shared_parts::SharedParts;

/// [`SinkSettings`] as a trait object.
pub trait BuildSink: Adapter {
    /// See [`SinkSettings::build`].
    fn build_as_written(&self, section: &Section, context: SinkContext) -> Result<Arc<dyn Sink>>;
    /// See [`SinkSettings::check_beside`].
    fn check_beside(&self, section: &Section, other: &Section) -> Result<()>;
    /// See [`SinkSettings::check_partitions`].
    fn check_partitions(&self, count: u64) -> Result<()>;
}

impl<K: Declare<Settings: SinkSettings>> BuildSink for K {
    fn build_as_written(&self, section: &Section, context: SinkContext) -> Result<Arc<dyn Sink>> {
        K::Settings::read(section).build(context)
    }

    fn check_beside(&self, section: &Section, other: &Section) -> Result<()> {
        K::Settings::read(section).check_beside(&K::Settings::read(other), &other.name)
    }

    fn check_partitions(&self, count: u64) -> Result<()> {
        K::Settings::check_partitions(count)
    }
}

/// A kind of `[[sink]]`. Every method but `profile` has a default.
#[async_trait]
pub trait SinkAdapter: BuildSink {
    /// Returns what `config new` and the traces know about this kind.
    fn profile(&self) -> SinkProfile;

    /// Builds the sink without connecting. A sink that has a producer name or metrics of its own
    /// adds [`Section::route`] to them here.
    fn build(&self, section: &Section, context: SinkContext) -> Result<Arc<dyn Sink>> {
        self.build_as_written(section, context)
    }

    /// Returns the settings, such as `topic`, in which the sinks of several routes may differ and
    /// still share a client. Returns `None` if each sink needs its own client, as when a producer
    /// numbers the events of a partition.
    fn list_unshared_keys(&self, _: &Section) -> Option<&'static [&'static str]> {
        None
    }

    /// Like [`build`](Self::build), but shares objects such as a connection with the sinks that
    /// differ only in the [unshared settings](Self::list_unshared_keys).
    ///
    /// Only the last of those sinks is closed; the others are just dropped. Concurrent calls of
    /// those sinks may carry the same partitions, keys and event ids.
    fn build_shared(
        &self,
        section: &Section,
        context: SinkContext,
        _: &mut SharedParts,
    ) -> Result<Arc<dyn Sink>> {
        self.build(section, context)
    }

    /// Returns the name of the setting, such as `create_topics`, that lets the sink create a
    /// missing destination at its start. The doctor must create nothing, and turns that setting off
    /// by leaving it out, so its default must be `false`.
    fn creating_key(&self) -> Option<&'static str> {
        None
    }

    /// Returns the message that the sink would send for a record. Changes nothing at any server.
    async fn preview(&self, _: &Section, _: &Record) -> Result<Preview> {
        Err(Error::unsupported("a sink of this kind has no preview"))
    }

    /// Creates the missing destinations for events of these topics, and alters none that exists.
    /// Returns a sentence for each destination.
    async fn create_missing(&self, _: &Section, _: &[Topic]) -> Result<Vec<String>> {
        Ok(vec!["only Kafka's topics and NATS's streams can be created".to_owned()])
    }

    /// Names the sink's servers for messages, without secrets.
    fn list_hosts(&self, section: &Section) -> Vec<String> {
        let urls = list_urls(section);
        urls.iter().filter_map(|url| describe_host(url.expose())).map(str::to_owned).collect()
    }

    /// Describes which events the sink or its broker discards as duplicates, if it may discard any.
    /// A replay that keeps the event ids does not get such events to the receivers.
    fn describe_dropping(&self, _: &Section) -> Option<String> {
        None
    }

    /// Returns whether the broker confirms a discarded duplicate like a new event, so that a replay
    /// cannot count the duplicates.
    fn is_dropping_silent(&self) -> bool {
        false
    }

    /// Runs the doctor's checks that only this kind has, and skips the checks that cannot run with
    /// these settings. `retry` is the longest time between two attempts to publish an event.
    /// Returns whether the doctor may call [`Sink::examine`].
    async fn examine(&self, _: &Section, _: &mut Checklist, _retry: Duration) -> bool {
        true
    }

    /// Returns the [unsafe set-ups](postrider_core::safety), accepted or not, of the destinations
    /// for events of these topics. It may leave out what [`Sink::examine`] returns. A missing
    /// destination is no finding, and nothing is created.
    async fn examine_topics(&self, _: &Section, _: &[Topic]) -> Result<Vec<Notice>> {
        Ok(Vec::new())
    }

    /// Returns the servers whose certificates the doctor can fetch.
    fn list_tls_endpoints(&self, _: &Section) -> Vec<TlsEndpoint> {
        Vec::new()
    }

    /// Returns whether the sink verifies the server's TLS certificate in the check that it runs at
    /// its start. If not, the doctor verifies the certificate itself.
    fn has_handshake_in_check(&self) -> bool {
        true
    }

    /// Returns the names of the destinations of real events, which the probe must not use. A name
    /// may hold a secret, so only compare it and never show it.
    fn list_destinations(&self, _: &Section) -> Vec<String> {
        Vec::new()
    }

    /// Plans a test destination called `name`, which the probe creates. Returns `None` if the user
    /// must name a destination with `--to`.
    fn plan_own_probe(&self, _: &Section, _name: &str) -> Result<Option<ScratchSettings>> {
        Ok(None)
    }

    /// Returns the settings that send the events of the probe `name` to `to`, the destination that
    /// the user has named.
    fn plan_probe_to(&self, _name: &str, _to: &str) -> Result<ScratchSettings> {
        Err(Error::permanent("a sink of this kind does not accept --to")
            .with_remedy("remove the flag"))
    }

    /// Returns the name of a broker's stream that would receive both this section's test events and
    /// the events of the configured sinks in `real`, if there is one. The probe then refuses to
    /// run.
    async fn find_real_stream(&self, _: &Section, _real: &[Section]) -> Result<Option<String>> {
        Ok(None)
    }

    /// Creates the probe's destination, unless publishing the first event creates it.
    async fn create_destination(&self, _: &Section, _name: &str) -> Result<()> {
        Ok(())
    }

    /// Removes the probe's destination from its broker, if it exists.
    async fn remove_destination(&self, _: &Section, _name: &str) -> Result<()> {
        Ok(())
    }

    /// Tests the [assumptions](Declare::ASSUMPTIONS) that the probe's usual steps do not cover.
    async fn run_experiments(&self, _: Experiment<'_>) -> Result<Vec<(&'static str, Observation)>> {
        Ok(Vec::new())
    }
}

/// Skips the doctor's check that a destination exists, if its name has placeholders such as
/// `{topic}` and so depends on the event. Returns the reason if the check was skipped.
pub fn skip_varying_destination(checklist: &mut Checklist, name: &str) -> Option<&'static str> {
    let reason = name.contains('{').then_some("the destination depends on the event");
    reason.inspect(|reason| checklist.skip(codes::SINK_DESTINATION, reason))
}

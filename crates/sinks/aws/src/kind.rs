//! What a route, the doctor and the probe need to know about these sinks.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;
use postrider_adapter::Observation::{self, AsAssumed, Inconclusive, Otherwise};
use postrider_adapter::{
    AddressForm, Assumptions, Checklist, CodeGroups, Declare, Experiment, Preview, ScratchSettings,
    SharedParts, SinkAdapter, SinkProfile, keep_names, skip_varying_destination,
};
use postrider_core::{Error, Notice, Outcome, PartitionId, Publish, Record, Result, Sink, Topic};
use postrider_settings::{Section, Settings, SinkContext, SinkSettings};

use crate::codes;
use crate::config::{SnsConfig, SqsConfig};
use crate::error::Cause;
use crate::publish::AwsSink;
use crate::target::{self, Service, Target};

/// `kind = "sqs"`.
pub const SQS: AwsKind<SqsConfig> = AwsKind {
    service: &target::SQS,
    parse: Target::parse_queue,
    create: AwsSink::for_queue,
    profile: SinkProfile::new(
        "aws_sqs",
        "queue_url",
        &[AddressForm::AwsEndpoint(&["sqs", "sqs-fips", "queue"])],
    ),
};
/// `kind = "sns"`.
pub const SNS: AwsKind<SnsConfig> = AwsKind {
    service: &target::SNS,
    parse: Target::parse_topic,
    create: AwsSink::for_topic,
    profile: SinkProfile::new("aws.sns", "topic_arn", &[AddressForm::Arn("sns")]),
};

/// A kind of sink for AWS: SQS or SNS, depending on its settings type `C`.
pub struct AwsKind<C> {
    service: &'static Service,
    parse: fn(&C) -> Result<Target>,
    create: fn(&C) -> Result<AwsSink>,
    profile: SinkProfile,
}

impl<C: Settings> AwsKind<C> {
    fn find_target(&self, section: &Section) -> Option<Target> {
        (self.parse)(&C::read(section)).ok()
    }
}

impl<C: Settings> Declare for AwsKind<C> {
    type Settings = C;
    const CODES: CodeGroups = &[codes::NETWORK, codes::REMOTE_SINKS, codes::BROKERS, codes::AWS];
    const ASSUMPTIONS: Assumptions = &[
        ("login", "the service accepts the signature"),
        ("accepted", "the service accepts the sink's batches and attributes"),
        ("repeat", "the service confirms a message with a repeated id"),
        ("reconnect", "the service accepts a new connection after a cut"),
        ("duplicates", "with FIFO, a message that is sent twice in five minutes arrives once"),
        ("group-order", "with FIFO, receivers get a group's messages in the order of sending"),
    ];
}

#[async_trait]
impl<C: SinkSettings> SinkAdapter for AwsKind<C> {
    fn profile(&self) -> SinkProfile {
        SinkProfile { list_defaults: keep_names, ..self.profile }
    }

    fn build(&self, section: &Section, context: SinkContext) -> Result<Arc<dyn Sink>> {
        self.build_shared(section, context, &mut SharedParts::default())
    }

    fn list_unshared_keys(&self, _: &Section) -> Option<&'static [&'static str]> {
        Some(&["queue_url", "topic_arn", "source", "headers", "body", "accept"])
    }

    fn build_shared(
        &self,
        section: &Section,
        _: SinkContext,
        parts: &mut SharedParts,
    ) -> Result<Arc<dyn Sink>> {
        let mut sink = (self.create)(&C::read(section))?;
        sink.encoder.id_suffix.extend(section.member().map(|member| format!("/{member}")));
        let Target { region, endpoint, .. } = &sink.target;
        parts.share(&format!("{region} {endpoint:?}"), &mut sink.login);
        Ok(Arc::new(sink))
    }

    async fn preview(&self, section: &Section, record: &Record) -> Result<Preview> {
        let mut sink = (self.create)(&C::read(section))?;
        sink.encoder.id_suffix.extend(section.member().map(|member| format!("/{member}")));
        let entry = sink.encoder.encode(record)?;
        let mut properties = vec![(self.service.key, sink.target.render_address(&record.event)?)];
        properties.extend(entry.group.map(|group| ("group", group)));
        properties.extend(entry.deduplication_id.map(|id| ("deduplication_id", id)));
        Ok(Preview { properties, headers: entry.attributes, body: Some(entry.body.into()) })
    }

    fn list_hosts(&self, section: &Section) -> Vec<String> {
        Vec::from_iter(self.find_target(section).map(|target| match target.endpoint {
            Some(url) => url.authority().to_owned(),
            None => format!("{} in {}", self.service.name, target.region),
        }))
    }

    fn describe_dropping(&self, section: &Section) -> Option<String> {
        let noun = self.service.noun;
        let text = format!("a FIFO {noun} silently drops events that it got in the last 5m");
        self.find_target(section)?.is_fifo().then_some(text)
    }

    fn is_dropping_silent(&self) -> bool {
        true
    }

    async fn examine(&self, section: &Section, checklist: &mut Checklist, _: Duration) -> bool {
        skip_varying_destination(checklist, &self.list_destinations(section).concat());
        checklist.skip(codes::SINK_RIGHTS, "only sending shows the right to send");
        // These two are decided whatever the event is. A later finding still counts.
        checklist.record(codes::AWS_FIFO, None);
        if *self.service == target::SQS {
            checklist.record(codes::AWS_SUBSCRIPTIONS, None);
        }
        true
    }

    async fn examine_topics(&self, section: &Section, topics: &[Topic]) -> Result<Vec<Notice>> {
        let sink = &(self.create)(&C::read(section))?;
        // `Sink::examine` finds this too, but only if AWS answers.
        let mut notices = Vec::from_iter(sink.examine_order());
        if *self.service == target::SQS || !sink.target.is_varying() {
            return Ok(notices);
        }
        let addresses = topics.iter().filter_map(|topic| sink.target.find_topic_address(topic));
        let looks = addresses.map(|to| async move { (sink.examine_subscriptions(&to).await, to) });
        let mut error = None;
        for (found, to) in join_all(looks).await {
            match found {
                Ok(found) => notices.extend(found),
                Err(failure) if matches!(failure.cause(), Cause::Missing | Cause::Rights) => {}
                Err(failure) => error = Some(sink.convert(failure, &to)),
            }
        }
        error.filter(|_| notices.is_empty()).map_or(Ok(notices), Err)
    }

    fn list_destinations(&self, section: &Section) -> Vec<String> {
        Vec::from_iter(section.find(self.service.key))
    }

    fn plan_probe_to(&self, _: &str, to: &str) -> Result<ScratchSettings> {
        Ok(ScratchSettings::new(&[(self.service.key, to)], &[]).remaining_in(self.service.name, to))
    }

    /// Refuses a probe's destination that real events also go to. One queue has several URLs, so
    /// destinations are compared by region, account and name.
    async fn find_real_stream(
        &self,
        section: &Section,
        real: &[Section],
    ) -> Result<Option<String>> {
        let identify = |section: &Section| {
            let address: String = section.find(self.service.key)?;
            let mut parts =
                address.trim().trim_end_matches('/').rsplit(['/', ':']).map(str::to_owned);
            Some((parts.next()?, parts.next()?, self.find_target(section)?.region))
        };
        let own = identify(section);
        if own.is_some() && real.iter().any(|other| identify(other) == own) {
            return Err(Error::permanent("real events go to this destination")
                .with_remedy("choose another one"));
        }
        Ok(None)
    }

    async fn run_experiments(
        &self,
        experiment: Experiment<'_>,
    ) -> Result<Vec<(&'static str, Observation)>> {
        let records = [(experiment.build_record)(0)?];
        let AsAssumed(_) = observe(experiment.sink, &records).await? else { return Ok(Vec::new()) };
        Ok(vec![("repeat", observe(experiment.sink, &records).await?)])
    }
}

async fn observe(sink: &dyn Sink, records: &[Record]) -> Result<Observation> {
    let partition = PartitionId::new("probe")?;
    Ok(match sink.publish(Publish::new(&partition, records)).await.pop() {
        Some(Outcome::Confirmed) => AsAssumed("the service confirmed it".to_owned()),
        Some(Outcome::Failed(error)) if !error.is_retryable() => Otherwise(error.chain()),
        _ => Inconclusive("the service neither confirmed nor refused it".to_owned()),
    })
}

//! The steps that create the probe's outbox and destinations.
//!
//! Invariant: the test outbox or a test destination is marked for the clean-up before anything is
//! created at its server.

use postrider_adapter::Observation::AsAssumed;
use postrider_adapter::{Experiment, Finding, OpenSource, run_bounded};
use postrider_core::{Clock, Error, EventId, Position, Record, SchemaOnOpen, Sink, codes};
use postrider_relay::SystemClock;
use postrider_settings::Section;

use super::{Probe, SOURCE, StepResult};
use crate::probe::meter::{build_event, refuse_real_events};
use crate::probe::plan::Target;

impl Probe<'_> {
    pub(super) async fn create_outbox(&mut self) -> StepResult<OpenSource> {
        self.begin("connect")?;
        let source = &self.plan.config.source;
        let target = &self.plan.source;
        match self.open_source(SchemaOnOpen::Require).await {
            Ok(opened) => self.accept(SOURCE, run_bounded(refuse_real_events(&opened)).await)?,
            // The server has answered that the probe's outbox is not there yet.
            Err(error) if error.code() == Some(codes::SOURCE_SCHEMA) => {}
            Err(error) => return self.accept(SOURCE, Err(error)),
        }
        self.observe_login(SOURCE, &source.section);
        self.report.pass(self.step, SOURCE, format!("reached {}", source.kind));

        self.begin("outbox")?;
        let harm = run_bounded(source.adapter.find_probe_harm(&source.section)).await;
        if let Some(Finding { found, remedy }) = self.accept(SOURCE, harm)? {
            return Err(self.fail(SOURCE, found, &remedy));
        }
        self.touch(target)?;
        let opened = self.open_source(SchemaOnOpen::Migrate).await;
        if let Err(error) = &opened
            && let Some(Finding { found, remedy }) = source.adapter.explain_probe_refusal(error)
        {
            return Err(self.fail(SOURCE, found, &remedy));
        }
        let opened = self.accept(SOURCE, opened)?;
        if let Some(log) = &opened.log {
            self.accept(SOURCE, run_bounded(log.check_ready()).await)?;
        }
        let text = format!("{} is ready", opened.shown);
        self.report.observe(SOURCE, "install", AsAssumed(text.clone()));
        self.report.pass(self.step, SOURCE, text);
        Ok(opened)
    }

    pub(super) async fn create_destinations(&mut self) -> StepResult {
        self.begin("destination")?;
        let plan = self.plan;
        for (index, (options, sink)) in self.build_sinks()?.into_iter().enumerate() {
            let target = &plan.sinks[index];
            let chosen = &plan.config.sinks[index].chosen;
            let subject = &target.subject;
            let name = options.name.as_str();
            let is_missing = |error: &Error| error.code() == Some(codes::SINK_DESTINATION);
            if target.folder.is_none() {
                let checked = run_bounded(sink.check()).await;
                let excuse =
                    |error| if target.is_own && is_missing(&error) { Ok(()) } else { Err(error) };
                self.accept(subject, checked.or_else(excuse))?;
            }
            if !target.is_own {
                let real = plan.real_sinks.iter().filter(|real| real.chosen.kind == chosen.kind);
                let real: Vec<_> = real.map(|real| real.chosen.section.clone()).collect();
                let found = chosen.adapter.find_real_stream(&chosen.section, &real);
                if let Some(stream) = self.accept(subject, run_bounded(found).await)? {
                    let text = format!(
                        "the subject in --to belongs to stream {stream:?}, which \
                         receives real events"
                    );
                    return Err(self.fail(subject, text, "choose a subject of a test stream"));
                }
            }
            self.touch(target)?;
            if target.is_own
                && let Err(error) =
                    run_bounded(chosen.adapter.create_destination(&chosen.section, name)).await
            {
                let remedy = "allow the login to create streams, or choose a subject with --to";
                return Err(self.fail(subject, error.chain(), remedy));
            }
            self.observe_login(subject, &chosen.section);
            self.run_experiments(index, &*sink).await?;
            let _ = run_bounded(sink.close()).await;
            let text = if target.is_own { name } else { "the destination of --to" };
            self.report.pass(self.step, subject, format!("{text} is ready"));
            self.check_interrupted()?;
        }
        Ok(())
    }

    async fn run_experiments(&mut self, index: usize, sink: &dyn Sink) -> StepResult {
        let plan = self.plan;
        let build_record = &|bytes| {
            let event = build_event(&plan.name, u64::MAX, u64::MAX, bytes)?;
            let event = event.identified(|| EventId::from_uuid(uuid::Uuid::now_v7()));
            Ok(Record { position: Position::START, appended_at: SystemClock.now(), event })
        };
        let build_misdirected = &|key: &str| {
            plan.vary_sink(index, key, &plan.name)?.sinks.get(index)?.build_passive().ok()
        };
        let experiment = Experiment { sink, build_record, build_misdirected };
        let seen = plan.config.sinks[index].chosen.adapter.run_experiments(experiment).await;
        let subject = &plan.sinks[index].subject;
        for (fact, seen) in self.accept(subject, seen)? {
            self.report.observe(subject, fact, seen);
        }
        Ok(())
    }

    fn observe_login(&mut self, subject: &str, section: &Section) {
        self.report.observe(subject, "login", AsAssumed("the probe logged in".to_owned()));
        if section.find::<String>("auth").as_deref() == Some("entra") {
            let text = "the probe logged in with auth = \"entra\"";
            self.report.observe(subject, "entra", AsAssumed(text.to_owned()));
        }
    }

    /// Notes that the clean-up must remove this test outbox or destination, and creates its folder
    /// if it has one.
    fn touch(&mut self, target: &Target) -> StepResult {
        if let Some(folder) = &target.folder {
            std::fs::create_dir(folder).map_err(|cause| {
                let text = format!("create the folder {folder:?}: {cause}");
                self.fail(&target.subject, text, "run the probe as a user who may write there")
            })?;
        }
        self.report.touched.push(target.subject.clone());
        Ok(())
    }
}

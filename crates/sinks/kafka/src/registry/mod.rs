//! Gives records the form that the clients of a schema registry read.
//!
//! An outbox's event is checked against its subject's latest schema. A table's change carries a
//! Kafka Connect schema, which is registered as Avro; its key is converted too.
//!
//! Invariant: an outbox's event fails permanently only against a schema that was fetched after the
//! event was read. So an application may use a new field as soon as it has registered it. The same
//! holds for a new record: the first event of a type that names none fetches the schema again.

mod avro;
mod client;
mod codec;
mod connect;
mod schemas;
mod values;

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use postrider_core::{Error, Event, Result, lock};
use postrider_encoding::{Escape, Template, is_json};
use tokio::time::Instant;

use self::client::Client;
use self::codec::Codec;
use self::schemas::{Schemas, Wanted};
use crate::codes;
use crate::config::KafkaConfig;
use crate::encode::{Encoded, is_tombstone};
use crate::registry_config::Subjects;

/// How many converted schemas a topic keeps: those of its key and its value, before and after some
/// changes of its table.
const HEADS_PER_TOPIC: usize = 64;
/// Above this many types without a record, all are forgotten, and each costs another request.
const MAX_UNNAMED: usize = 4_096;

/// The JSON before a change's key or payload, and the schema that it stands for.
type Head = (Box<[u8]>, Wanted);
type Fetched = Result<Arc<Codec>>;
type TableSchemas = Vec<(Arc<Head>, Fetched)>;

pub(crate) struct Registry {
    schemas: Schemas,
    subjects: Subjects,
    record: Template,
    heads: Mutex<HashMap<Arc<str>, Vec<Arc<Head>>>>,
    /// Each subject and type for which a fresh schema had no record, but took the event.
    unnamed: Mutex<HashSet<(String, String)>>,
}

/// Frames the events of one `publish` call. It asks for each schema at most twice.
pub(crate) struct Framer<'a> {
    registry: &'a Registry,
    started_at: Instant,
    until: Instant,
    /// The schemas of table changes, by topic. Comparing a head is faster than hashing it.
    tables: HashMap<Arc<str>, TableSchemas, ahash::RandomState>,
    /// The latest schemas by subject, and by whether they had to be fetched during this call.
    latest: HashMap<(Wanted, bool), Fetched, ahash::RandomState>,
}

impl Registry {
    /// Returns `None` if no registry is configured.
    pub(crate) fn new(config: &KafkaConfig) -> Result<Option<Arc<Self>>> {
        let own = &config.registry;
        if own.registry_url.is_none() {
            return Ok(None);
        }
        let record = Template::parse(&own.registry_record);
        Ok(Some(Arc::new(Self {
            schemas: Schemas::new(Client::new(config)?, own.registry_register),
            subjects: own.registry_subjects,
            record: record.map_err(|error| error.with_key("registry_record"))?,
            heads: Mutex::default(),
            unnamed: Mutex::default(),
        })))
    }

    /// Checks that the registry answers, and accepts the login.
    pub(crate) async fn check(&self) -> Result<()> {
        self.schemas.client.check().await
    }

    pub(crate) fn begin(&self, until: Instant) -> Framer<'_> {
        let (tables, latest) = Default::default();
        Framer { registry: self, started_at: Instant::now(), until, tables, latest }
    }

    fn remember_unnamed(&self, subject_and_type: (String, String)) {
        let mut all = lock(&self.unnamed);
        if all.len() >= MAX_UNNAMED {
            all.clear();
        }
        all.insert(subject_and_type);
    }

    fn name_subject(&self, topic: &str, side: &str, record: &str) -> String {
        match self.subjects {
            Subjects::Topic => format!("{topic}-{side}"),
            Subjects::Record => record.to_owned(),
            Subjects::TopicRecord => format!("{topic}-{record}"),
        }
    }

    /// Returns the head of a change's key or value, and converts its schema if that is new.
    fn find_head(&self, topic: &Arc<str>, side: &str, json: &[u8]) -> Option<Arc<Head>> {
        let mut all = self.heads.lock().unwrap_or_else(PoisonError::into_inner);
        let heads = all.entry(Arc::clone(topic)).or_default();
        if let Some(head) = heads.iter().find(|head| json.starts_with(&head.0)) {
            return Some(Arc::clone(head));
        }
        let (text, schema) = connect::parse_head(json)?;
        // A truncate's key is a string, which the subject of the rows' keys would refuse.
        let subject = if schema["type"] == "struct" {
            self.name_subject(topic, side, &connect::name_record(&schema))
        } else {
            format!("{topic}-text-{side}")
        };
        let wanted = Wanted { subject, avro: Some(connect::format_avro(&schema)) };
        heads.insert(0, Arc::new((text.into(), wanted)));
        heads.truncate(HEADS_PER_TOPIC);
        heads.first().cloned()
    }
}

impl Framer<'_> {
    /// Replaces a record's value, and the key of a table's change. A tombstone's value stays null.
    ///
    /// # Errors
    /// `Permanent` if the event does not fit its schema; otherwise `Throttled`.
    pub(crate) async fn frame(
        &mut self,
        topic: &Arc<str>,
        event: &Event,
        encoded: &mut Encoded<'_>,
    ) -> Result<()> {
        let key = event.key().as_str().as_bytes();
        if connect::has_schema(key)
            && (connect::has_schema(event.payload()) || is_tombstone(&encoded.composed.message))
        {
            encoded.key = Some(self.frame_change(topic, "key", key).await?);
        }
        let message = &mut encoded.composed.message;
        if is_tombstone(message) {
            return Ok(());
        }
        message.body = match encoded.key {
            Some(_) => self.frame_change(topic, "value", &message.body).await?,
            None => self.frame_event(topic, event, &message.body).await?,
        };
        if is_json(&message.content_type) {
            "application/octet-stream".clone_into(&mut message.content_type);
        }
        Ok(())
    }

    async fn fetch(&self, wanted: &Wanted, is_fresh: bool) -> Fetched {
        let since = is_fresh.then_some(self.started_at);
        Box::pin(self.registry.schemas.get(wanted, since, self.until)).await
    }

    async fn frame_change(&mut self, topic: &Arc<str>, side: &str, json: &[u8]) -> Result<Bytes> {
        loop {
            let mut known = self.tables.get(topic).into_iter().flatten();
            if let Some((head, codec)) = known.find(|(head, _)| json.starts_with(&head.0)) {
                let payload = json[head.0.len()..].strip_suffix(b"}").unwrap_or_default();
                return codec.as_ref().map_err(Error::clone)?.frame(payload, "");
            }
            let head = self.registry.find_head(topic, side, json).ok_or_else(|| {
                Error::permanent(format!("the change's {side} has no Kafka Connect schema"))
                    .with_remedy("remove the sink's setting `body`")
                    .with_code(codes::REGISTRY_MISMATCH)
            })?;
            let codec = self.fetch(&head.1, false).await;
            self.tables.entry(Arc::clone(topic)).or_default().push((head, codec));
        }
    }

    async fn frame_event(&mut self, topic: &str, event: &Event, payload: &[u8]) -> Result<Bytes> {
        let record = self.registry.record.render(event, Escape::None)?;
        let subject = self.registry.name_subject(topic, "value", &record);
        let mut entry = (Wanted { subject, avro: None }, false);
        loop {
            if !self.latest.contains_key(&entry) {
                let codec = self.fetch(&entry.0, entry.1).await;
                self.latest.insert(entry.clone(), codec);
            }
            let codec = self.latest[&entry].as_ref().map_err(Error::clone)?;
            let (Wanted { subject, .. }, is_fresh) = &mut entry;
            let unnamed = (!codec.has_record(&record)).then(|| (subject.clone(), record.clone()));
            let unnamed = unnamed.filter(|it| !lock(&self.registry.unnamed).contains(it));
            match (codec.frame(payload, &record), unnamed) {
                (Err(_), _) | (_, Some(_)) if !*is_fresh => *is_fresh = true,
                (Ok(framed), Some(unnamed)) => {
                    self.registry.remember_unnamed(unnamed);
                    return Ok(framed);
                }
                (framed, _) => return framed,
            }
        }
    }
}

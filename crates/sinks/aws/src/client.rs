//! The calls that the sink makes, in the types of each service's SDK.

use std::collections::HashMap;

use aws_config::SdkConfig;
use aws_sdk_sqs::types::QueueAttributeName;
use {aws_sdk_sns as sns, aws_sdk_sqs as sqs};

use crate::encode::{DATA_TYPE, Entry};
use crate::error::Failure;
use crate::target::{SQS, Service};

const COMPLETE: &str = "every required field is set";

pub(crate) enum Client {
    Sqs(sqs::Client),
    Sns(sns::Client),
}

/// The result of each message of a batch, by its batch entry id. That id is the index of its record
/// in the `publish` call.
pub(crate) type Results = HashMap<String, Result<(), Failure>>;

/// Builds the SDK's request entries for a batch of messages. The two SDKs have the same builders,
/// but share no trait.
macro_rules! build_entries {
    ($entries:expr, $sdk:ident, $entry:ident, $body:ident) => {
        Some(Vec::from_iter($entries.iter().map(|(index, entry)| {
            let attributes = entry.attributes.iter().map(|(name, text)| {
                let value = $sdk::types::MessageAttributeValue::builder().data_type(DATA_TYPE);
                (name.clone(), value.string_value(text).build().expect(COMPLETE))
            });
            $sdk::types::$entry::builder()
                .id(index.to_string())
                .$body(&entry.body)
                .set_message_attributes(Some(attributes.collect()))
                .set_message_group_id(entry.group.clone())
                .set_message_deduplication_id(entry.deduplication_id.clone())
                .build()
                .expect(COMPLETE)
        })))
    };
}

impl Client {
    pub(crate) fn new(service: &Service, config: &SdkConfig) -> Self {
        if *service == SQS {
            Self::Sqs(sqs::Client::new(config))
        } else {
            Self::Sns(sns::Client::new(config))
        }
    }

    /// Sends one batch. A message that the answer lists as both successful and failed has failed.
    pub(crate) async fn send(
        &self,
        to: &str,
        entries: &[(usize, Entry)],
    ) -> Result<Results, Failure> {
        let refuse = |id, code, message| (id, Err(Failure::from_entry(code, message)));
        match self {
            Self::Sqs(client) => {
                let entries =
                    build_entries!(entries, sqs, SendMessageBatchRequestEntry, message_body);
                let request = client.send_message_batch().queue_url(to).set_entries(entries);
                let answer = Box::pin(request.send()).await?;
                let stored = answer.successful.into_iter().map(|one| (one.id, Ok(())));
                let failed = answer.failed.into_iter();
                Ok(stored.chain(failed.map(|one| refuse(one.id, one.code, one.message))).collect())
            }
            Self::Sns(client) => {
                let entries = build_entries!(entries, sns, PublishBatchRequestEntry, message);
                let request = client.publish_batch().set_publish_batch_request_entries(entries);
                let answer = Box::pin(request.topic_arn(to).send()).await?;
                let stored = answer.successful.into_iter().flatten();
                let stored = stored.filter_map(|one| Some((one.id?, Ok(()))));
                let failed = answer.failed.into_iter().flatten();
                Ok(stored.chain(failed.map(|one| refuse(one.id, one.code, one.message))).collect())
            }
        }
    }

    /// Reads the destination's attributes. Returns whether the destination would discard messages,
    /// which is true for an SNS topic with neither a confirmed subscription nor an archive.
    pub(crate) async fn is_discarding(&self, to: &str) -> Result<bool, Failure> {
        match self {
            Self::Sqs(client) => {
                let request = client.get_queue_attributes().queue_url(to);
                let request = request.attribute_names(QueueAttributeName::QueueArn);
                let answer = Box::pin(request.send()).await?;
                answer.attributes.map(|_| false).ok_or_else(Failure::from_incomplete_answer)
            }
            Self::Sns(client) => {
                let answer = Box::pin(client.get_topic_attributes().topic_arn(to).send()).await?;
                let all = answer.attributes.ok_or_else(Failure::from_incomplete_answer)?;
                let has_none = all.get("SubscriptionsConfirmed").is_some_and(|count| count == "0");
                let has_archive = all.contains_key("BeginningArchiveTime");
                Ok(has_none && !has_archive && !has_listed_subscription(client, to).await)
            }
        }
    }
}

/// Returns whether the list of a topic's subscriptions shows a confirmed one. Some emulators always
/// give 0 as their number. If the list cannot be read, that number stands.
async fn has_listed_subscription(client: &sns::Client, to: &str) -> bool {
    let answer = Box::pin(client.list_subscriptions_by_topic().topic_arn(to).send()).await;
    let mut all = answer.iter().flat_map(|answer| answer.subscriptions());
    all.any(|one| one.subscription_arn().is_some_and(|arn| arn.starts_with("arn:")))
}

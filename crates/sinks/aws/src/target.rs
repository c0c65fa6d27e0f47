//! Where events go: the service, its region and endpoint, and the queue or topic.
//!
//! Invariant: an event can choose only the destination's name, never its host or account.

use postrider_core::{Error, Event, Result};
use postrider_encoding::{Escape, Template};
use postrider_transport::check_plain_text;
use reqwest::Url;

use crate::codes;
use crate::config::{AwsConfig, SnsConfig, SqsConfig};
use crate::encode::is_name;

const FIFO: &str = ".fifo";
/// The name that `Sink::check` asks AWS about if the real name depends on the event. No such queue
/// or topic needs to exist.
const CHECKED_NAME: &str = "postrider-check";

/// What differs between the two services, beside their protocols.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Service {
    pub name: &'static str,
    /// The service's word for a destination: "queue" or "topic".
    pub noun: &'static str,
    /// The setting that names the destination.
    pub key: &'static str,
    /// The longest name of a destination, including the suffix `.fifo`.
    max_name_bytes: usize,
}

pub(crate) const SQS: Service =
    Service { name: "SQS", noun: "queue", key: "queue_url", max_name_bytes: 80 };
pub(crate) const SNS: Service =
    Service { name: "SNS", noun: "topic", key: "topic_arn", max_name_bytes: 256 };

#[derive(Debug, Clone)]
pub(crate) struct Target {
    pub service: &'static Service,
    pub region: String,
    /// With `None`, the SDK chooses the endpoint by the region.
    pub endpoint: Option<Url>,
    /// The URL or ARN up to the name.
    prefix: String,
    name: Template,
    /// The whole name with its placeholders.
    pub written_name: String,
    /// The end of the name: `.fifo`, or empty for a standard queue or topic.
    suffix: &'static str,
}

impl Target {
    pub(crate) fn parse_queue(config: &SqsConfig) -> Result<Self> {
        let address = config.queue_url.trim().trim_end_matches('/');
        let parts =
            address.rsplit_once('/').and_then(|(base, name)| Some((parse_url(base)?, name)));
        let Some((mut url, name)) = parts else {
            let remedy = "write it as https://sqs.REGION.amazonaws.com/ACCOUNT/NAME, with \
                          placeholders only in NAME";
            return Err(Error::for_setting("queue_url", "is not a queue's URL").with_remedy(remedy));
        };
        url.set_path("");
        let region = url.host_str().and_then(find_region).map(str::to_owned);
        let parts = address.split_at(address.len() - name.len());
        Self::new(&SQS, parts, region, Some(url), &config.aws)
    }

    pub(crate) fn parse_topic(config: &SnsConfig) -> Result<Self> {
        let address = config.topic_arn.trim();
        match Vec::from_iter(address.split(':'))[..] {
            ["arn", partition, "sns", region, account, name]
                if [partition, region, account].into_iter().all(is_name) =>
            {
                let parts = address.split_at(address.len() - name.len());
                Self::new(&SNS, parts, Some(region.to_owned()), None, &config.aws)
            }
            _ => Err(Error::for_setting("topic_arn", "is not a topic's ARN").with_remedy(
                "write it as arn:aws:sns:REGION:ACCOUNT:NAME, with placeholders only in NAME",
            )),
        }
    }

    fn new(
        service: &'static Service,
        (prefix, name): (&str, &str),
        region: Option<String>,
        origin: Option<Url>,
        config: &AwsConfig,
    ) -> Result<Self> {
        let key = service.key;
        let (stem, suffix) = name.strip_suffix(FIFO).map_or((name, ""), |stem| (stem, FIFO));
        let template = Template::parse(stem);
        let target = Self {
            service,
            name: template.map_err(|error| {
                Error::for_setting(key, error.problem())
                    .with_remedy(error.remedy().unwrap_or_default())
            })?,
            written_name: name.to_owned(),
            region: choose_region(key, region, config)?,
            endpoint: choose_endpoint(key, origin, config)?,
            prefix: prefix.to_owned(),
            suffix,
        };
        // Check the shortest name that the template can give, with one character for each
        // placeholder.
        let parts = stem.split(['{', '}']).step_by(2);
        let shortest = Vec::from_iter(parts).join("x");
        target.format_address(&shortest).map(|_| target)
    }

    pub(crate) fn is_fifo(&self) -> bool {
        self.suffix == FIFO
    }

    /// Returns whether the name depends on the event.
    pub(crate) fn is_varying(&self) -> bool {
        self.name.constant().is_none()
    }

    /// Returns the URL or ARN for an event. Dots become hyphens, because an event's topic often has
    /// dots and AWS does not allow them in names.
    pub(crate) fn render_address(&self, event: &Event) -> Result<String> {
        let name = self.name.render(event, Escape::None)?.replace('.', "-");
        self.format_address(&name).map_err(|error| error.with_code(codes::SINK_DESTINATION))
    }

    /// Returns the URL or ARN for the events of a topic, if the topic alone decides it.
    #[cfg(feature = "kind")]
    pub(crate) fn find_topic_address(&self, topic: &postrider_core::Topic) -> Option<String> {
        let stem = self.written_name.strip_suffix(self.suffix)?;
        // A name that still has a placeholder is not valid.
        self.format_address(&stem.replace("{topic}", topic.as_str()).replace('.', "-")).ok()
    }

    /// Returns the URL or ARN whose attributes `Sink::check` reads.
    pub(crate) fn format_checked_address(&self) -> Result<String> {
        self.format_address(self.name.constant().unwrap_or(CHECKED_NAME))
    }

    fn format_address(&self, name: &str) -> Result<String> {
        let Service { key, noun, max_name_bytes, .. } = self.service;
        if !is_name(name) || name.len() + self.suffix.len() > *max_name_bytes {
            return Err(Error::for_setting(key, format!("AWS does not allow the {noun}'s name"))
                .with_remedy(format!("use up to {max_name_bytes} letters, digits, - and _")));
        }
        Ok([&self.prefix, name, self.suffix].concat())
    }
}

/// Parses an HTTP or HTTPS URL. Refuses a login, a query, a fragment and placeholders, so that the
/// URL is safe to show.
fn parse_url(text: &str) -> Option<Url> {
    let url = Url::parse(text).ok()?;
    let is_safe = !text.contains(['{', '@', '?', '#']);
    (is_safe && matches!(url.scheme(), "http" | "https")).then_some(url)
}

/// Finds the region in `sqs.REGION.…`, `sqs-fips.REGION.…`, `vpce-….sqs.REGION.…` or the old
/// `REGION.queue.…`.
fn find_region(host: &str) -> Option<&str> {
    if host == "queue.amazonaws.com" {
        return Some("us-east-1");
    }
    host.split('.').zip(host.split('.').skip(1)).find_map(|labels| match labels {
        ("sqs" | "sqs-fips", region) | (region, "queue") => {
            (region.matches('-').count() >= 2).then_some(region)
        }
        _ => None,
    })
}

fn choose_region(key: &'static str, found: Option<String>, config: &AwsConfig) -> Result<String> {
    Err(match (found, config.region.clone()) {
        (Some(found), Some(set)) if found != set => {
            Error::for_setting("region", format!("differs from {found}, which {key} names"))
                .with_remedy("remove it")
        }
        (Some(region), _) | (_, Some(region)) if is_name(&region) => return Ok(region),
        (None, None) => Error::for_setting(key, "names no region")
            .with_remedy("set region to a name such as eu-west-1"),
        _ => {
            Error::for_setting("region", "is not valid").with_remedy("use a name such as eu-west-1")
        }
    })
}

fn choose_endpoint(
    key: &'static str,
    origin: Option<Url>,
    config: &AwsConfig,
) -> Result<Option<Url>> {
    let invalid =
        || Error::for_setting("endpoint", "is not valid").with_remedy("write it as https://HOST");
    let (key, endpoint) = match &config.endpoint {
        Some(text) => ("endpoint", Some(parse_url(text).ok_or_else(invalid)?)),
        None => (key, origin),
    };
    if let Some(url) = endpoint.as_ref().filter(|url| url.scheme() == "http") {
        let host = url.host_str().unwrap_or_default();
        check_plain_text(key, host, config.tls.allow_plain, "use https://")
            .map_err(|error| error.with_key(key))?;
    }
    Ok(endpoint)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_text_to_another_host_needs_permission() {
        let mut config = AwsConfig::new();
        let origin = || parse_url("http://queue.invalid");
        let error = choose_endpoint(SQS.key, origin(), &config).unwrap_err();
        assert_eq!(error.code(), Some(codes::CONFIG_PLAIN_TEXT));
        config.tls.allow_plain = true;
        assert_eq!(choose_endpoint(SQS.key, origin(), &config).unwrap(), origin());
    }

    #[test]
    fn the_region_is_found_in_every_form_of_host() {
        for (host, region) in [
            ("sqs.eu-west-1.amazonaws.com", Some("eu-west-1")),
            ("sqs.cn-north-1.amazonaws.com.cn", Some("cn-north-1")),
            ("sqs-fips.us-gov-west-1.api.aws", Some("us-gov-west-1")),
            ("vpce-1a-2b.sqs.eu-west-1.vpce.amazonaws.com", Some("eu-west-1")),
            ("eu-west-1.queue.amazonaws.com", Some("eu-west-1")),
            ("queue.amazonaws.com", Some("us-east-1")),
            ("sqs.example.com", None),
        ] {
            assert_eq!(find_region(host), region, "{host}");
        }
    }
}

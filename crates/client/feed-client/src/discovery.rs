//! Parses the discovery document, which lists a feed's partitions.
//!
//! Invariant: no id is listed twice, so no two tasks read the same partition.

use std::collections::HashSet;

use postrider_core::{Error, Result};
use serde::Deserialize;

/// Each partition costs a task and a connection. A Postrider feed lists at most 2,047 partitions,
/// counting those that were closed when their number was raised.
const MAX_PARTITIONS: usize = 4_096;

#[derive(Deserialize)]
pub(crate) struct Discovery {
    pub(crate) token: String,
    pub(crate) partitions: Vec<Partition>,
}

#[derive(Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Partition {
    pub(crate) id: Id,
    pub(crate) closed: Option<bool>,
    #[serde(alias = "startsAfterParent")]
    pub(crate) starts_after_partition: Option<Id>,
    #[serde(alias = "splitFromAncestors")]
    pub(crate) cursor_from_partitions: Option<Vec<Id>>,
}

/// A partition's id. The FeedAPI specification uses strings, but its Go library sends some ids as
/// numbers.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Deserialize)]
#[serde(try_from = "RawId")]
pub(crate) struct Id(pub(crate) u16);

#[derive(Deserialize)]
#[serde(untagged)]
enum RawId {
    Number(u16),
    Text(String),
}

impl TryFrom<RawId> for Id {
    type Error = std::num::ParseIntError;

    fn try_from(written: RawId) -> Result<Self, Self::Error> {
        match written {
            RawId::Number(id) => Ok(Self(id)),
            RawId::Text(text) => text.parse().map(Self),
        }
    }
}

impl Discovery {
    pub(crate) fn parse(body: &[u8]) -> Result<Self> {
        // The parser's error is dropped, because it may quote the body.
        let discovery: Self = serde_json::from_slice(body).map_err(|_| {
            Error::transient("the response is not a FeedAPI 2 discovery document")
                .with_remedy("check the url")
        })?;
        let ids: HashSet<Id> = discovery.partitions.iter().map(|listed| listed.id).collect();
        if ids.len() < discovery.partitions.len() || ids.len() > MAX_PARTITIONS {
            return Err(Error::permanent(format!(
                "the feed's discovery response lists a partition twice, or more than \
                 {MAX_PARTITIONS} partitions; ask the feed's operator"
            )));
        }
        Ok(discovery)
    }
}

//! Stores the content of a large dead letter in several extra documents, its parts.
//!
//! Invariant: all parts are written before their dead letter and removed with it. So every event
//! that fits into the container can also become a dead letter.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use postrider_core::{DeadLetter, Error, Result};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::control::{ControlContainer, Versioned, Write, build_id};
use crate::dead_letters::document::{DeadLetterDocument, MAX_PART_BYTES, decode_dead_letter};
use crate::leases::FencedWriter;

const PART: &str = "part";

/// A part of a dead letter's content, in base64.
#[derive(Debug, Serialize, Deserialize)]
struct ContentPart {
    letter: String,
    #[serde(rename = "place")]
    index: u32,
    data: String,
}

fn build_part_id(letter: &str, index: u32) -> String {
    build_id(PART, &[letter.as_bytes(), &index.to_be_bytes()])
}

/// Writes a large dead letter's content as several documents. Skips those that an earlier attempt
/// has already written.
pub(crate) async fn write(
    control: &ControlContainer,
    writer: &mut FencedWriter<'_>,
    letter: &str,
    content: &[u8],
) -> Result<()> {
    // Another version of Postrider may have parked the same event in another encoding. New parts
    // would then not match the count in its dead letter.
    if control.read::<DeadLetterDocument>(letter).await?.is_some() {
        return Ok(());
    }
    for (index, bytes) in (0..).zip(content.chunks(MAX_PART_BYTES)) {
        let id = build_part_id(letter, index);
        let part = ContentPart { letter: letter.to_owned(), index, data: BASE64.encode(bytes) };
        loop {
            let found = control.read::<ContentPart>(&id).await?;
            if found.as_ref().is_some_and(|found| found.body.data == part.data) {
                break;
            }
            let write = control.plan_write(PART, &id, &part, found.map(|found| found.etag))?;
            if writer.write(vec![write]).await? {
                break;
            }
        }
    }
    Ok(())
}

/// Decodes a dead letter with its content, which is loaded from extra documents if it was too large
/// for one.
pub(crate) async fn load_whole(
    control: &ControlContainer,
    stored: Versioned<DeadLetterDocument>,
) -> Result<DeadLetter> {
    let body = &stored.body;
    if body.parts == 0 {
        return decode_dead_letter(&stored);
    }
    let mut content = Vec::new();
    for index in 0..body.parts {
        let part = control.read::<ContentPart>(&build_part_id(&body.id, index)).await?;
        let bytes = part.and_then(|part| BASE64.decode(part.body.data).ok());
        content.extend(bytes.ok_or_else(|| {
            Error::corrupt(format!(
                "part {index} of dead letter {} is missing or unreadable",
                body.number
            ))
            .with_remedy(format!(
                "drop the dead letter, or restore the document {}",
                build_part_id(&body.id, index)
            ))
        })?);
    }
    decode_dead_letter(&Versioned { body: stored.body.with_content(&content), ..stored })
}

/// Returns the writes that delete the extra documents with a large dead letter's content.
pub(crate) async fn plan_removal(
    control: &ControlContainer,
    letter: &str,
    parts: u32,
) -> Result<Vec<Write>> {
    if parts == 0 {
        return Ok(Vec::new());
    }
    let values = [("@letter", json!(letter))];
    let found = control
        .query_distinct_texts(PART, "c.id", "AND c.letter = @letter", &values, usize::MAX)
        .await?;
    Ok(found.into_iter().map(Write::Drop).collect())
}

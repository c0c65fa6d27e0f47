//! Versions and pages of documents in a SQL table.
//!
//! Invariant: a page's continuation token is valid only for the store and the document type that it
//! came from.

use sha2::{Digest, Sha256};

use crate::limits::MAX_PAGE_DOCUMENTS;
use crate::{Document, DocumentError, DocumentPage, ETag, Error, PageRequest, Result};

/// Returns the ETag of a version number.
pub fn format_etag(version: i64) -> ETag {
    ETag::new(format!("\"{version:016x}\""))
}

/// Returns the current version of document `id` if a write with `if_match` may go ahead.
///
/// # Errors
/// `NotFound` if `version` is `None`, and `PreconditionFailed` if `if_match` names a different
/// version.
pub fn check_version(
    version: Option<i64>,
    id: &str,
    if_match: Option<&ETag>,
) -> Result<i64, DocumentError> {
    let version = version.ok_or_else(|| DocumentError::NotFound { id: id.to_owned() })?;
    let etag = format_etag(version);
    if if_match.is_some_and(|wanted| *wanted != etag) {
        let current_etag = Some(etag);
        return Err(DocumentError::PreconditionFailed { id: id.to_owned(), current_etag });
    }
    Ok(version)
}

/// Turns a [`PageRequest`] into the bounds of a query by row number, and its rows into a page.
#[derive(Debug)]
pub struct Pager {
    /// The query reads only rows whose number is greater than this.
    pub after: i64,
    /// The query reads at most this many rows. That is one more than the page size, to see whether
    /// another page follows.
    pub limit: i64,
    /// The hash of the store's identity and the document type.
    scope: Sha256,
}

impl Pager {
    /// Creates a pager for a request to the store with this `identity`.
    ///
    /// # Errors
    /// `Permanent` for a continuation of another store or document type.
    pub fn new(identity: &str, request: &PageRequest) -> Result<Self> {
        let scope = Sha256::new_with_prefix(format!("{identity}\0{}\0", request.document_type));
        let limit = i64::from(request.size.clamp(1, MAX_PAGE_DOCUMENTS)) + 1;
        let first = Self { after: 0, limit, scope };
        let Some(text) = &request.continuation else { return Ok(first) };
        match text.get(..16).and_then(|digits| i64::from_str_radix(digits, 16).ok()) {
            Some(after) if first.format_continuation(after) == *text => Ok(Self { after, ..first }),
            _ => Err(Error::permanent(
                "the continuation token is for another store or document type",
            )
            .with_remedy("start again at the first page")),
        }
    }

    /// Builds the page from the query's documents, each with its row number.
    pub fn into_page(self, mut rows: Vec<(Document, i64)>) -> DocumentPage {
        let size = usize::try_from(self.limit - 1).unwrap_or(0);
        let has_more = rows.len() > size;
        rows.truncate(size);
        let last = if has_more { rows.last() } else { None };
        let continuation = last.map(|(_, number)| self.format_continuation(*number));
        let documents = rows.into_iter().map(|(document, _)| document).collect();
        DocumentPage { documents, continuation }
    }

    fn format_continuation(&self, number: i64) -> String {
        let hash = self.scope.clone().chain_update(number.to_be_bytes()).finalize();
        let checksum: String = hash.iter().take(8).map(|byte| format!("{byte:02x}")).collect();
        format!("{number:016x}{checksum}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clients keep continuation tokens across an upgrade, so the token's text must never change.
    #[test]
    fn a_continuation_is_valid_for_one_store_and_one_type() {
        let after = |identity, document_type: &str| {
            let continuation = Some("00000000000000074575edb0deed8dc8".to_owned());
            let request =
                PageRequest { document_type: document_type.into(), size: 1, continuation };
            Pager::new(identity, &request).ok().map(|pager| pager.after)
        };
        assert_eq!(after("shop", "contact"), Some(7));
        assert_eq!(after("shop", "order"), None);
        assert_eq!(after("other", "contact"), None);
    }
}

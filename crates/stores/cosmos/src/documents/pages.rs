//! Lists the documents of one type, page by page.
//!
//! Invariant: a continuation token is valid only for the container and the type that it came from.
//! Each page shows the documents as they are when it is read.

use std::num::NonZeroU32;

use azure_data_cosmos::Query;
use azure_data_cosmos::feed::ContinuationToken;
use azure_data_cosmos::options::{MaxItemCountHint, QueryOptions};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use futures_util::StreamExt;
use postrider_core::limits::MAX_PAGE_DOCUMENTS;
use postrider_core::{DocumentPage, Error, PageRequest, Result};

use crate::CosmosStore;
use crate::client::sdk;
use crate::control::hash_parts;
use crate::documents::json::{StoredDocument, WireDocument};
use crate::error::map_error;

const READ_PAGE: &str = "read a page of documents";
/// The most requests for one page. A feed range without documents of the requested type costs a
/// request and returns nothing.
const MAX_REQUESTS: usize = 16;

/// Selects the documents of a type that are not deleted. If a document has no `deleted` property,
/// `data.deleted` applies.
const OF_A_TYPE: &str = "SELECT * FROM c WHERE c.type = @type AND (\
    (IS_BOOL(c.deleted) AND c.deleted = false) OR \
    (NOT IS_BOOL(c.deleted) AND (NOT IS_BOOL(c.data.deleted) OR c.data.deleted = false)))";

impl CosmosStore {
    pub(crate) async fn read_document_page(&self, request: &PageRequest) -> Result<DocumentPage> {
        let size = request.size.clamp(1, MAX_PAGE_DOCUMENTS) as usize;
        let decode = |text: &str| self.decode_continuation(&request.document_type, text);
        let mut token = request.continuation.as_deref().map(decode).transpose()?;
        let mut documents = Vec::with_capacity(size);
        for _ in 0..MAX_REQUESTS {
            let missing = u32::try_from(size - documents.len()).unwrap_or(MAX_PAGE_DOCUMENTS);
            let (found, next) = self.query_part(&request.document_type, missing, token).await?;
            documents.extend(found.into_iter().map(|wire| StoredDocument::from(wire).document));
            token = next;
            if token.is_none() || documents.len() >= size {
                break;
            }
        }
        let continuation =
            token.map(|token| self.encode_continuation(&request.document_type, &token));
        Ok(DocumentPage { documents, continuation })
    }

    /// Returns at most `limit` documents after a token, and the next token unless the query has
    /// ended.
    async fn query_part(
        &self,
        document_type: &str,
        limit: u32,
        token: Option<String>,
    ) -> Result<(Vec<WireDocument>, Option<String>)> {
        let limit = NonZeroU32::new(limit).unwrap_or(NonZeroU32::MIN);
        let mut options =
            QueryOptions::default().with_max_item_count(MaxItemCountHint::Limit(limit));
        if let Some(token) = token {
            options = options.with_continuation_token(ContinuationToken::from_string(token));
        }
        let query = Query::from(OF_A_TYPE)
            .with_parameter("@type", document_type)
            .map_err(map_error(READ_PAGE))?;
        let result = sdk::query_documents(&self.container(), query, options).await;
        let mut pages = result.map_err(map_error(READ_PAGE))?.into_pages();
        let Some(page) = pages.next().await else { return Ok((Vec::new(), None)) };
        let page = page.map_err(map_error(READ_PAGE))?;
        let after = pages.to_continuation_token().map_err(map_error(READ_PAGE))?;
        Ok((page.into_items(), Some(after.as_str().to_owned())))
    }

    fn compute_checksum(&self, document_type: &str, token: &str) -> [u8; 8] {
        hash_parts(&[self.inner.container_rid.as_str(), document_type, token])
    }

    fn encode_continuation(&self, document_type: &str, token: &str) -> String {
        let mut bytes = self.compute_checksum(document_type, token).to_vec();
        bytes.extend_from_slice(token.as_bytes());
        BASE64.encode(bytes)
    }

    fn decode_continuation(&self, document_type: &str, text: &str) -> Result<String> {
        let bytes = BASE64.decode(text).ok();
        let token = bytes.and_then(|bytes| {
            let (checksum, token) = bytes.split_at_checked(8)?;
            let token = std::str::from_utf8(token).ok()?;
            (self.compute_checksum(document_type, token) == checksum).then(|| token.to_owned())
        });
        token.ok_or_else(|| {
            Error::permanent(
                "the continuation token does not belong to this store and document type",
            )
            .with_remedy("start again at the first page")
        })
    }
}

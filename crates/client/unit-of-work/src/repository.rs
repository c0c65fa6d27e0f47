//! The repository: reads entities back from their documents.
//!
//! Invariant: a softly deleted entity is not found, whatever version the caller has of it.

use std::marker::PhantomData;
use std::sync::Arc;

use postrider_core::{Document, DocumentRead, DocumentStore, ETag, Error, PageRequest, Result};

use crate::Entity;

/// Reads the entities of one type from a store.
pub struct Repository<T, S: ?Sized> {
    store: Arc<S>,
    entity: PhantomData<fn() -> T>,
}

/// The result of reading one entity by id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EntityRead<T> {
    /// The entity and its version.
    Found(T, ETag),
    /// The caller's version is still the current one.
    NotModified,
    /// The entity does not exist, or it was deleted.
    NotFound,
}

/// One page of entities with their versions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EntityPage<T> {
    /// The entities and their versions, in a stable order that the store chooses.
    pub entities: Vec<(T, ETag)>,
    /// Where the next page begins; `None` on the last page.
    pub continuation: Option<String>,
}

impl<T: Entity, S: DocumentStore + ?Sized> Repository<T, S> {
    /// Creates a repository for the entities of type `T` in `store`.
    pub fn new(store: Arc<S>) -> Self {
        Self { store, entity: PhantomData }
    }

    /// Reads an entity whose partition key is its id.
    ///
    /// # Errors
    /// The store's error, or [`ErrorKind::Corrupt`](postrider_core::ErrorKind::Corrupt) if the
    /// document cannot be read as a `T`.
    pub async fn read(&self, id: &str, if_none_match: Option<&ETag>) -> Result<EntityRead<T>> {
        self.read_in(id, id, if_none_match).await
    }

    /// Reads an entity by its partition key and its id.
    ///
    /// # Errors
    /// As [`Repository::read`].
    pub async fn read_in(
        &self,
        partition_key: &str,
        id: &str,
        if_none_match: Option<&ETag>,
    ) -> Result<EntityRead<T>> {
        // The version is compared here, not by the store. The store would answer "not modified"
        // even if that version is a softly deleted document.
        let document = match self.store.read(partition_key, id, None).await? {
            DocumentRead::Found(document) => document,
            DocumentRead::NotModified | DocumentRead::NotFound => return Ok(EntityRead::NotFound),
        };
        if document.deleted || document.document_type != T::TYPE {
            return Ok(EntityRead::NotFound);
        }
        if if_none_match == Some(&document.etag) {
            return Ok(EntityRead::NotModified);
        }
        let (entity, etag) = to_entity(document)?;
        Ok(EntityRead::Found(entity, etag))
    }

    /// Reads a page of at most `size` entities, starting where the previous page ended.
    ///
    /// # Errors
    /// `Permanent` for a continuation that this store did not issue. `Corrupt` if a document cannot
    /// be read as a `T`.
    pub async fn read_page(
        &self,
        size: u32,
        continuation: Option<String>,
    ) -> Result<EntityPage<T>> {
        let request = PageRequest { document_type: T::TYPE.to_owned(), size, continuation };
        let page = self.store.read_page(&request).await?;
        let entities = page.documents.into_iter().map(to_entity).collect::<Result<_>>()?;
        Ok(EntityPage { entities, continuation: page.continuation })
    }
}

impl<T, S: ?Sized> Clone for Repository<T, S> {
    fn clone(&self) -> Self {
        Self { store: Arc::clone(&self.store), entity: PhantomData }
    }
}

fn to_entity<T: Entity>(document: Document) -> Result<(T, ETag)> {
    let entity = serde_json::from_slice(&document.data).map_err(|e| {
        let what = format!("document {} can't be read as a {}", document.id, T::TYPE);
        Error::corrupt(what).with_source(e)
    })?;
    Ok((entity, document.etag))
}

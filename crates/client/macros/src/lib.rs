//! Derives for domain events and entities.
//!
//! Invariant: the generated code needs only one dependency: `postrider`, `postrider-app` or
//! `postrider-unit-of-work`.

mod domain_event;
mod entity;
mod input;
mod traits_crate;

use proc_macro::TokenStream;
use syn::{DeriveInput, parse_macro_input};

/// Makes a struct or an enum a domain event. It must be `serde::Serialize` too.
///
/// On the type: `#[event(topic = "orders", name = "OrderPlaced", version = 1)]`, and
/// `entity = Order` if it is raised on an entity. On exactly one field: `#[event(key)]`; the key is
/// the field's text.
///
/// In an enum, each variant marks its own key. A variant with `#[event(name = "…")]` is sent under
/// that name instead of the enum's. The payload is the enum's JSON, so serde's attributes, such as
/// `#[serde(tag = "type")]`, choose its form.
#[proc_macro_derive(DomainEvent, attributes(event))]
pub fn derive_domain_event(input: TokenStream) -> TokenStream {
    let input = parse_macro_input!(input as DeriveInput);
    domain_event::expand(&input).unwrap_or_else(|e| e.into_compile_error()).into()
}

/// Makes a struct an entity.
///
/// On the struct: `#[entity(type = "contact")]`. Add `coalesce` if a new event should replace a
/// pending event of the same type. On one field each: `#[entity(id)]`, and `#[entity(pending)]` for
/// the `PendingEvents<Self>`, which needs `#[serde(skip)]`; optionally `#[entity(partition_key)]`.
/// The struct must be `serde::Serialize` and `Deserialize` too.
#[proc_macro_derive(Entity, attributes(entity))]
pub fn derive_entity(input: TokenStream) -> TokenStream {
    let input = parse_macro_input!(input as DeriveInput);
    entity::expand(&input).unwrap_or_else(|e| e.into_compile_error()).into()
}

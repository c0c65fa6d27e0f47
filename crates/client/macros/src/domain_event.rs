//! Expands `#[derive(DomainEvent)]`.
//!
//! Invariant: topic, name, version and key must all be given. None is derived from a Rust name,
//! because renaming the code would then change the messages.

use proc_macro2::TokenStream;
use quote::{quote, quote_spanned};
use syn::spanned::Spanned;
use syn::{DeriveInput, Error, LitInt, LitStr, Result, Type};

use crate::input::{
    check_name, find_crate_path, find_field_with_option, get_named_fields, set_once,
};

#[derive(Default)]
struct Attributes {
    topic: Option<LitStr>,
    name: Option<LitStr>,
    version: Option<LitInt>,
    entity: Option<Type>,
}

pub(crate) fn expand(input: &DeriveInput) -> Result<TokenStream> {
    let fields = get_named_fields(input, "DomainEvent")?;
    let attributes = parse_attributes(input)?;
    let example = || {
        format!("for example `#[event(topic = \"…\", name = \"{}\", version = 1)]`", input.ident)
    };
    let missing = |what: &str| {
        Error::new_spanned(&input.ident, format!("event without a {what}; add it, {}", example()))
    };
    let topic = attributes.topic.ok_or_else(|| missing("topic"))?;
    let name = attributes.name.ok_or_else(|| missing("name"))?;
    let version = attributes.version.ok_or_else(|| missing("version"))?;
    check_name("topic", &topic)?;
    check_name("name", &name)?;
    if version.base10_parse::<u32>()? == 0 {
        return Err(Error::new_spanned(version, "versions begin at 1"));
    }
    let key = find_field_with_option(fields, "event", "key", &["key"])?.ok_or_else(|| {
        Error::new_spanned(
            &input.ident,
            "event has no key; put `#[event(key)]` on the key field (events with the same key \
             keep their order)",
        )
    })?;
    let root = find_crate_path()?;
    let ident = &input.ident;
    let key_ident = &key.ident;
    let (generics, type_generics, conditions) = input.generics.split_for_impl();
    let key_text =
        quote_spanned!(key.ty.span()=> ::std::string::ToString::to_string(&self.#key_ident));
    let of_entity = attributes.entity.map(|entity| {
        quote!(impl #generics #root::EventOf<#entity> for #ident #type_generics #conditions {})
    });
    Ok(quote! {
        impl #generics #root::DomainEvent for #ident #type_generics #conditions {
            const TYPE: &'static str = #name;
            const VERSION: u32 = #version;
            const TOPIC: &'static str = #topic;

            fn key(&self) -> ::std::string::String {
                #key_text
            }
        }
        #of_entity
    })
}

fn parse_attributes(input: &DeriveInput) -> Result<Attributes> {
    let mut found = Attributes::default();
    for attr in input.attrs.iter().filter(|attr| attr.path().is_ident("event")) {
        attr.parse_nested_meta(|meta| {
            if meta.path.is_ident("topic") {
                set_once(&mut found.topic, meta.value()?.parse()?, &meta)
            } else if meta.path.is_ident("name") {
                set_once(&mut found.name, meta.value()?.parse()?, &meta)
            } else if meta.path.is_ident("version") {
                set_once(&mut found.version, meta.value()?.parse()?, &meta)
            } else if meta.path.is_ident("entity") {
                set_once(&mut found.entity, meta.value()?.parse()?, &meta)
            } else {
                Err(meta
                    .error("unknown option; an event has `topic`, `name`, `version` and `entity`"))
            }
        })?;
    }
    Ok(found)
}

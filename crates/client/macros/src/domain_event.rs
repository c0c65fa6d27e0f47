//! Expands `#[derive(DomainEvent)]`.
//!
//! Invariant: topic, name, version and key must all be given. None is derived from a Rust name,
//! because renaming the code would then change the messages.

use proc_macro2::TokenStream;
use quote::{quote, quote_spanned};
use syn::spanned::Spanned;
use syn::{Attribute, Data, DeriveInput, Error, Fields, Ident, LitInt, LitStr, Result, Type};

use crate::input::{check_name, find_field_with_option, set_once};
use crate::traits_crate;

#[derive(Default)]
struct Attributes {
    topic: Option<LitStr>,
    name: Option<LitStr>,
    version: Option<LitInt>,
    entity: Option<Type>,
}

/// A struct, or one variant of an enum.
struct Shape<'a> {
    ident: &'a Ident,
    path: TokenStream,
    fields: &'a Fields,
    name: Option<LitStr>,
}

pub(crate) fn expand(input: &DeriveInput) -> Result<TokenStream> {
    let attributes = parse_attributes(&input.attrs)?;
    let shapes = list_shapes(input, attributes.name.as_ref())?;
    let missing = |ident: &Ident, what: &str| {
        let example = format!("`#[event(topic = \"…\", name = \"{ident}\", version = 1)]`");
        Error::new_spanned(ident, format!("event without a {what}; add it, for example {example}"))
    };
    let ident = &input.ident;
    let topic = attributes.topic.ok_or_else(|| missing(ident, "topic"))?;
    let names =
        shapes.iter().map(|shape| shape.name.as_ref().ok_or_else(|| missing(ident, "name")));
    let names = names.collect::<Result<Vec<_>>>()?;
    let version = attributes.version.ok_or_else(|| missing(ident, "version"))?;
    check_name("topic", &topic)?;
    names.iter().try_for_each(|name| check_name("name", name))?;
    if version.base10_parse::<u32>()? == 0 {
        return Err(Error::new_spanned(version, "versions begin at 1"));
    }
    let keys = shapes.iter().map(expand_key).collect::<Result<Vec<_>>>()?;
    let paths = shapes.iter().map(|shape| &shape.path);
    // If each variant has a name, no message gets this one.
    let name = attributes.name.map_or_else(|| ident.to_string(), |name| name.value());
    let root = traits_crate::find_path();
    let (generics, type_generics, conditions) = input.generics.split_for_impl();
    let of_entity = attributes.entity.map(|entity| {
        quote!(impl #generics #root::EventOf<#entity> for #ident #type_generics #conditions {})
    });
    Ok(quote! {
        impl #generics #root::DomainEvent for #ident #type_generics #conditions {
            const TYPE: &'static str = #name;
            const VERSION: u32 = #version;
            const TOPIC: &'static str = #topic;
            const SENT_TYPES: &'static [&'static str] = &[#(#names),*];

            fn key(&self) -> ::std::string::String {
                match self { #(#keys)* }
            }

            fn sent_type(&self) -> &'static str {
                match self { #(#paths { .. } => #names,)* }
            }
        }
        #of_entity
    })
}

/// A variant without a name of its own gets the enum's.
fn list_shapes<'a>(input: &'a DeriveInput, name: Option<&LitStr>) -> Result<Vec<Shape<'a>>> {
    let name = name.cloned();
    match &input.data {
        Data::Struct(data) => {
            Ok(vec![Shape { ident: &input.ident, path: quote!(Self), fields: &data.fields, name }])
        }
        Data::Enum(data) if !data.variants.is_empty() => {
            let to_shape = |variant: &'a syn::Variant| {
                let ident = &variant.ident;
                let Attributes { topic: None, name: own, version: None, entity: None } =
                    parse_attributes(&variant.attrs)?
                else {
                    let text = "a variant can have only a `name`; put the rest on the enum";
                    return Err(Error::new_spanned(ident, text));
                };
                let name = own.or_else(|| name.clone());
                Ok(Shape { ident, path: quote!(Self::#ident), fields: &variant.fields, name })
            };
            data.variants.iter().map(to_shape).collect()
        }
        _ => {
            Err(Error::new_spanned(&input.ident, "an event is a struct, or an enum with variants"))
        }
    }
}

/// Returns the arm of a `match` that gives the key's text.
fn expand_key(Shape { ident, path, fields, .. }: &Shape<'_>) -> Result<TokenStream> {
    let key = find_field_with_option(*fields, "event", "key", &["key"])?;
    let mut members = fields.iter().zip(fields.members());
    let Some((key, member)) = key.and_then(|key| members.find(|(at, _)| std::ptr::eq(*at, key)))
    else {
        let text = "event has no key; put `#[event(key)]` on the key field (events with the same \
                    key keep their order)";
        return Err(Error::new_spanned(ident, text));
    };
    Ok(quote_spanned! {key.ty.span()=>
        #path { #member: event_key, .. } => ::std::string::ToString::to_string(event_key),
    })
}

fn parse_attributes(attributes: &[Attribute]) -> Result<Attributes> {
    let mut found = Attributes::default();
    for attr in attributes.iter().filter(|attr| attr.path().is_ident("event")) {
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

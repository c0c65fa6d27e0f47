//! Expands `#[derive(Entity)]`.
//!
//! Invariant: an entity's type is explicit, because every stored document contains it.

use proc_macro2::TokenStream;
use quote::{quote, quote_spanned};
use syn::spanned::Spanned;
use syn::{DeriveInput, Error, LitStr, Result};

use crate::input::{check_name, find_field_with_option, get_named_fields, set_once};
use crate::traits_crate;

const FIELD_OPTIONS: [&str; 3] = ["id", "partition_key", "pending"];

#[derive(Default)]
struct Attributes {
    document_type: Option<LitStr>,
    coalesce: Option<()>,
}

pub(crate) fn expand(input: &DeriveInput) -> Result<TokenStream> {
    let fields = get_named_fields(input, "Entity")?;
    let attributes = parse_attributes(input)?;
    let missing = |message: &str| Error::new_spanned(&input.ident, message);
    let document_type = attributes
        .document_type
        .ok_or_else(|| missing("entity without a type; add `#[entity(type = \"…\")]`"))?;
    check_name("type", &document_type)?;
    let coalesce = attributes.coalesce.is_some();
    let id = find_field_with_option(fields, "entity", "id", &FIELD_OPTIONS)?
        .ok_or_else(|| missing("entity without an id; put `#[entity(id)]` on its field"))?;
    let pending =
        find_field_with_option(fields, "entity", "pending", &FIELD_OPTIONS)?.ok_or_else(|| {
            missing(
                "entity has no field for pending events; add `#[serde(skip)] #[entity(pending)] \
             events: PendingEvents<Self>`, and replace `Self` with the entity's name",
            )
        })?;
    let partition_key = find_field_with_option(fields, "entity", "partition_key", &FIELD_OPTIONS)?;

    let root = traits_crate::find_path();
    let ident = &input.ident;
    let (generics, type_generics, conditions) = input.generics.split_for_impl();
    let text = |field: &syn::Field| {
        let name = &field.ident;
        quote_spanned!(field.ty.span()=> ::std::string::ToString::to_string(&self.#name))
    };
    let id_text = text(id);
    let partition_key = partition_key.map(|field| {
        let text = text(field);
        quote!(fn partition_key(&self) -> ::std::string::String { #text })
    });
    let pending = &pending.ident;
    Ok(quote! {
        impl #generics #root::Entity for #ident #type_generics #conditions {
            const TYPE: &'static str = #document_type;
            const COALESCE: bool = #coalesce;

            fn id(&self) -> ::std::string::String {
                #id_text
            }

            #partition_key

            fn pending(&self) -> &#root::PendingEvents<Self> {
                &self.#pending
            }

            fn pending_mut(&mut self) -> &mut #root::PendingEvents<Self> {
                &mut self.#pending
            }
        }
    })
}

fn parse_attributes(input: &DeriveInput) -> Result<Attributes> {
    let mut found = Attributes::default();
    for attr in input.attrs.iter().filter(|attr| attr.path().is_ident("entity")) {
        attr.parse_nested_meta(|meta| {
            if meta.path.is_ident("coalesce") {
                set_once(&mut found.coalesce, (), &meta)
            } else if meta.path.is_ident("type") {
                set_once(&mut found.document_type, meta.value()?.parse()?, &meta)
            } else {
                Err(meta.error("unknown option; an entity has `type` and `coalesce`"))
            }
        })?;
    }
    Ok(found)
}

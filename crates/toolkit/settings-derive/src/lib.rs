//! `#[derive(Settings)]`. Use it through `postrider-settings`, which documents and tests it.
//!
//! Invariant: the list of settings, the code that reads them and the builder methods all come from
//! the same list of fields.

mod field;

use proc_macro2::TokenStream;
use quote::quote;
use syn::{Data, DeriveInput, Error, Result};

use crate::field::{Field, Role, read_summary};

/// Implements `Settings`, and adds `new` and one builder method for each field.
#[proc_macro_derive(Settings, attributes(setting))]
pub fn derive_settings(input: proc_macro::TokenStream) -> proc_macro::TokenStream {
    let expanded = syn::parse(input).and_then(|input| expand(&input));
    expanded.unwrap_or_else(Error::into_compile_error).into()
}

fn expand(input: &DeriveInput) -> Result<TokenStream> {
    let Data::Struct(data) = &input.data else {
        return Err(Error::new_spanned(&input.ident, "Settings can only be derived for a struct"));
    };
    let fields = data.fields.iter().map(Field::parse).collect::<Result<Vec<_>>>()?;
    let settings = implement_trait(input, &fields);
    let is_public = matches!(input.vis, syn::Visibility::Public(_));
    let builder = is_public.then(|| implement_builder(input, &fields));
    Ok(quote! {
        const _: () = {
            use ::postrider_settings as settings;
            #settings
            #builder
        };
    })
}

fn implement_trait(input: &DeriveInput, fields: &[Field<'_>]) -> TokenStream {
    let mut keys = Vec::new();
    let mut lists = Vec::new();
    let mut reads = Vec::new();
    let mut checks = Vec::new();
    for field @ Field { name, ty, options, .. } in fields {
        match options.role {
            Role::Skip => reads.push(quote!(#name: Default::default())),
            Role::Flatten => {
                lists.push(quote!(&<#ty as settings::Settings>::keys()[..]));
                reads.push(quote!(#name: settings::Settings::read(section)));
                checks.push(quote!(settings::Settings::check_ranges(&self.#name)));
            }
            Role::Optional | Role::Required => {
                let index = keys.len();
                keys.push(field.to_key());
                lists.push(quote!(&[&KEYS[#index]][..]));
                reads.push(quote!(#name: section.get(&KEYS[#index])));
                if options.range.is_some() {
                    checks.push(quote!(settings::Setting::check(&self.#name, &KEYS[#index])));
                }
            }
        }
    }
    let name = &input.ident;
    let summary = read_summary(&input.attrs);
    quote! {
        static KEYS: &[settings::Key] = &[#(#keys),*];
        impl settings::Settings for #name {
            const DOC: &'static str = #summary;
            fn keys() -> Vec<&'static settings::Key> {
                [#(#lists),*].concat()
            }
            fn read(section: &settings::Section) -> Self {
                Self { #(#reads),* }
            }
            fn check_ranges(&self) -> ::postrider_core::Result<()> {
                #(#checks?;)*
                Ok(())
            }
        }
    }
}

fn implement_builder(input: &DeriveInput, fields: &[Field<'_>]) -> TokenStream {
    let name = &input.ident;
    let required = fields.iter().filter(|field| field.options.role == Role::Required);
    let parameters = required.clone().map(|field| field.to_parameter().0);
    let names: Vec<_> = required.map(|field| field.name).collect();
    let methods = fields.iter().map(Field::to_builder_method);
    let default = names
        .is_empty()
        .then(|| quote!(impl Default for #name { fn default() -> Self { Self::new() } }));
    quote! {
        impl #name {
            /// Takes the required settings, if there are any, and gives all others their defaults.
            pub fn new(#(#parameters),*) -> Self {
                <Self as settings::Settings>::read(&settings::Section::default())
                    #(.#names(#names))*
            }
            #(#methods)*
        }
        #default
    }
}

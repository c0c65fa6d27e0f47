//! Reads `#[setting(..)]` on one field, and generates the field's `Key` (the declaration of the
//! setting) and its builder method.
//!
//! Invariant: an unknown attribute or a missing doc comment is a compile error at the field.

use proc_macro2::{TokenStream, TokenTree};
use quote::{ToTokens, quote};
use syn::parse::ParseStream;
use syn::{Attribute, Error, Ident, LitStr, Meta, PathArguments, Result, Token, Type};

/// How a field appears in the configuration file.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Role {
    #[default]
    Optional,
    Required,
    Flatten,
    Skip,
}

/// The contents of `#[setting(..)]`.
#[derive(Default)]
pub(crate) struct Options {
    pub(crate) role: Role,
    pub(crate) range: Option<TokenStream>,
    shape: Option<TokenStream>,
    default: Option<LitStr>,
    key: Option<LitStr>,
    is_comma_separated: bool,
    has_templates: bool,
}

pub(crate) struct Field<'a> {
    pub(crate) name: &'a Ident,
    pub(crate) ty: &'a Type,
    pub(crate) options: Options,
    summary: String,
}

impl<'a> Field<'a> {
    pub(crate) fn parse(field: &'a syn::Field) -> Result<Self> {
        let mut summary = read_summary(&field.attrs);
        let name = match &field.ident {
            Some(name) if !summary.is_empty() => name,
            _ => return Err(Error::new_spanned(field, "a setting needs a name and a doc comment")),
        };
        let mut options = Options::default();
        for attribute in field.attrs.iter().filter(|one| one.path().is_ident("setting")) {
            attribute.parse_nested_meta(|meta| {
                match meta.path.to_token_stream().to_string().as_str() {
                    "required" => options.role = Role::Required,
                    "flatten" => options.role = Role::Flatten,
                    "skip" => options.role = Role::Skip,
                    "comma_separated" => options.is_comma_separated = true,
                    "range" => options.range = Some(read_expression(meta.value()?)?),
                    "shape" => options.shape = Some(read_expression(meta.value()?)?),
                    "default" => options.default = Some(meta.value()?.parse()?),
                    "key" => options.key = Some(meta.value()?.parse()?),
                    "templates" => options.has_templates = true,
                    _ => return Err(meta.error("unknown attribute; see the trait `Settings`")),
                }
                Ok(())
            })?;
        }
        if options.is_comma_separated && !summary.contains("separated by commas") {
            summary += " Several values may be separated by commas.";
        }
        Ok(Self { name, ty: &field.ty, options, summary })
    }

    /// Returns the constant expression of the field's `Key`.
    pub(crate) fn to_key(&self) -> TokenStream {
        let Self { name, ty, options, summary } = self;
        let name = options.key.as_ref().map_or(name.to_string(), LitStr::value);
        let setting = quote!(<#ty as settings::Setting>);
        let shape = options.shape.as_ref();
        let shape = shape.map_or(quote!(#setting::SHAPE), |shape| quote!(settings::Shape::#shape));
        let default = options.default.as_ref();
        let default = default.map_or(quote!(#setting::DEFAULT), |text| quote!(Some(#text)));
        let range = options.range.clone().unwrap_or(quote!(0..=u64::MAX));
        let Options { is_comma_separated, has_templates, .. } = options;
        let required = options.role == Role::Required;
        quote!(settings::Key {
            name: #name, doc: #summary, shape: #shape, required: #required,
            default: #default, range: #range,
            is_comma_separated: #is_comma_separated, has_templates: #has_templates,
        })
    }

    /// Returns the builder's parameter for this field, and the expression that converts the
    /// argument to the field's type.
    pub(crate) fn to_parameter(&self) -> (TokenStream, TokenStream) {
        let name = self.name;
        let inner = unwrap_option(self.ty);
        let ty = inner.clone().unwrap_or_else(|| self.ty.to_token_stream());
        let converts = self.options.role == Role::Flatten
            || self.options.shape.as_ref().is_some_and(|it| it.to_string() == "TextOrSwitch")
            || ["String", "PathBuf", "Secret"].contains(&ty.to_string().as_str());
        let (parameter, value) = if converts {
            (quote!(#name: impl Into<#ty>), quote!(#name.into()))
        } else {
            (quote!(#name: #ty), quote!(#name))
        };
        (parameter, if inner.is_some() { quote!(Some(#value)) } else { value })
    }

    pub(crate) fn to_builder_method(&self) -> TokenStream {
        let name = self.name;
        let (parameter, value) = self.to_parameter();
        let mut doc = self.summary.clone();
        if let Some(default) = &self.options.default {
            doc += &format!(" The default is `{}`.", default.value());
        }
        quote! {
            #[doc = #doc]
            #[must_use]
            #[inline]
            pub fn #name(mut self, #parameter) -> Self {
                self.#name = #value;
                self
            }
        }
    }
}

/// Returns the first paragraph of a doc comment as one line.
pub(crate) fn read_summary(attributes: &[Attribute]) -> String {
    let lines = attributes.iter().filter_map(|attribute| match &attribute.meta {
        Meta::NameValue(doc) if doc.path.is_ident("doc") => {
            let line: LitStr = syn::parse2(doc.value.to_token_stream()).ok()?;
            Some(line.value().trim().to_owned())
        }
        _ => None,
    });
    lines.take_while(|line| !line.is_empty()).collect::<Vec<_>>().join(" ")
}

/// Takes the tokens up to the next comma. Parsing a range would need syn's costly feature `full`.
fn read_expression(input: ParseStream<'_>) -> Result<TokenStream> {
    let mut tokens = TokenStream::new();
    while !input.is_empty() && !input.peek(Token![,]) {
        tokens.extend([input.parse::<TokenTree>()?]);
    }
    Ok(tokens)
}

/// Returns the `T` of `Option<T>`.
fn unwrap_option(ty: &Type) -> Option<TokenStream> {
    let Type::Path(path) = ty else { return None };
    let last = path.path.segments.last().filter(|last| last.ident == "Option")?;
    let PathArguments::AngleBracketed(inner) = &last.arguments else { return None };
    Some(inner.args.to_token_stream())
}

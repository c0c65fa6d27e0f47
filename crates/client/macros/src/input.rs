//! The checks of the input that both derives share.
//!
//! Invariant: every error points at the code and says what to write there.

use syn::punctuated::Punctuated;
use syn::{Data, DeriveInput, Error, Field, Fields, LitStr, Result, Token};

/// The longest name or topic, in bytes. The same limit applies at run time.
const MAX_NAME_BYTES: usize = 255;

/// Returns the fields of a struct with named fields, and refuses any other input.
pub(crate) fn get_named_fields<'a>(
    input: &'a DeriveInput,
    derive: &str,
) -> Result<&'a Punctuated<Field, Token![,]>> {
    if let Data::Struct(data) = &input.data
        && let Fields::Named(fields) = &data.fields
    {
        return Ok(&fields.named);
    }
    let message = format!("`{derive}` can be derived for a struct with named fields only");
    Err(Error::new_spanned(&input.ident, message))
}

/// Returns the field that has `#[attribute(option)]`, if any. Refuses a second such field, and
/// options that are not in `options`.
pub(crate) fn find_field_with_option<'a>(
    fields: impl IntoIterator<Item = &'a Field>,
    attribute: &str,
    option: &str,
    options: &[&str],
) -> Result<Option<&'a Field>> {
    let mut found = None;
    for field in fields {
        for attr in field.attrs.iter().filter(|attr| attr.path().is_ident(attribute)) {
            attr.parse_nested_meta(|meta| {
                if !options.iter().any(|known| meta.path.is_ident(known)) {
                    let all = options.join("`, `");
                    return Err(meta.error(format!("unknown option; a field can have `{all}`")));
                }
                if meta.path.is_ident(option) && found.replace(field).is_some() {
                    return Err(meta.error(format!(
                        "`#[{attribute}({option})]` is on two fields; keep it on one"
                    )));
                }
                Ok(())
            })?;
        }
    }
    Ok(found)
}

/// Refuses a name that would be refused at run time: empty, too long, or with control characters.
pub(crate) fn check_name(what: &str, text: &LitStr) -> Result<()> {
    let value = text.value();
    let fault = if value.is_empty() {
        format!("{what} is empty; give it at least one character")
    } else if value.len() > MAX_NAME_BYTES {
        format!("{what} has {} bytes; at most {MAX_NAME_BYTES} are allowed", value.len())
    } else if value.contains(char::is_control) {
        format!("{what} has a control character; remove it")
    } else {
        return Ok(());
    };
    Err(Error::new_spanned(text, fault))
}

/// Puts `value` into `slot`, which must be empty.
pub(crate) fn set_once<T>(
    slot: &mut Option<T>,
    value: T,
    meta: &syn::meta::ParseNestedMeta<'_>,
) -> Result<()> {
    match slot.replace(value) {
        None => Ok(()),
        Some(_) => Err(meta.error("this option is given twice; keep one")),
    }
}

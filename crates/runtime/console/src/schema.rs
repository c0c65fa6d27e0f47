//! Declares the struct with a page's data (its view) once, for the JSON answer and for OpenAPI.
//!
//! Invariant: a field cannot be in an answer without being in the schema.

/// The type of a JSON value, for the OpenAPI document. It is a constant that is walked at run time,
/// because a schema library's derive would add code to the binary for every field.
pub(crate) enum Shape {
    /// A primitive type of JSON Schema, such as `string`.
    Plain(&'static str),
    Nullable(&'static Shape),
    List(&'static Shape),
    /// The object's name, and for each field its Rust name, its description and its shape.
    Object(&'static str, &'static [(&'static str, &'static str, &'static Shape)]),
}

/// A type that can appear in an API response, and knows its JSON shape.
pub(crate) trait Schema {
    const SHAPE: Shape;
}

macro_rules! plain {
    ($($type:ty => $name:literal),*) => {
        $(impl Schema for $type { const SHAPE: Shape = Shape::Plain($name); })*
    };
}

plain!(String => "string", &str => "string", u64 => "integer", f64 => "number", bool => "boolean");

impl<T: Schema> Schema for Option<T> {
    const SHAPE: Shape = Shape::Nullable(&T::SHAPE);
}

impl<T: Schema> Schema for Vec<T> {
    const SHAPE: Shape = Shape::List(&T::SHAPE);
}

/// Declares structs that serialise in camel case and know their [`Shape`].
macro_rules! views {
    ($($(#[$meta:meta])* struct $name:ident {
        $($(#[doc = $doc:literal])* $field:ident: $type:ty,)*
    })*) => {$(
        $(#[$meta])*
        #[derive(serde::Serialize)]
        #[serde(rename_all = "camelCase")]
        pub(crate) struct $name {
            $($(#[doc = $doc])* pub(crate) $field: $type,)*
        }

        impl crate::schema::Schema for $name {
            const SHAPE: crate::schema::Shape = crate::schema::Shape::Object(
                stringify!($name),
                &[$((
                    stringify!($field),
                    concat!($($doc),*),
                    &<$type as crate::schema::Schema>::SHAPE,
                )),*],
            );
        }
    )*};
}
pub(crate) use views;

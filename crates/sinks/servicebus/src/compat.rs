//! Names of earlier releases, so that programs written against them still compile.

#[deprecated(note = "use `Token::from_jwt`")]
pub const JWT: &str = crate::token::JWT;

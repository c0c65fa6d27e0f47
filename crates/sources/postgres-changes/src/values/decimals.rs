//! Writes `numeric`, `money` and floats in Debezium's forms.
//!
//! Invariant: only `decimal_handling = "double"` rounds a decimal.

use std::fmt::LowerExp;
use std::io::Write;

use serde_json::{Value, json};

use super::binary::write_decimal;
use super::kind::{ColumnType, Kind};
use super::scalars::write_string;
use super::schemas::describe_documented;
use crate::values::modes::DecimalHandling;

/// Debezium's default for `money.fraction.digits`. A currency with more decimals keeps them.
const MIN_MONEY_SCALE: u8 = 2;

impl ColumnType {
    /// Returns the declared precision and scale of a `numeric`.
    fn find_precision(&self) -> Option<(i32, i32)> {
        let packed = self.modifier.checked_sub(4).filter(|packed| *packed >= 0)?;
        // The scale has eleven bits and a sign.
        Some((packed >> 16, ((packed & 0x7ff) ^ 1024) - 1024))
    }

    /// Returns the scale that all values of the column share, if there is one.
    fn find_scale(&self) -> Option<i32> {
        match self.kind {
            Kind::Money { decimals } => Some(decimals.max(MIN_MONEY_SCALE).into()),
            _ => self.find_precision().map(|(_, scale)| scale),
        }
    }

    pub(super) fn describe_decimal(&self) -> Value {
        match (self.modes.decimal, self.find_scale()) {
            (DecimalHandling::Double, _) => json!({"type": "double"}),
            (DecimalHandling::Text, _) => json!({"type": "string"}),
            (DecimalHandling::Precise, None) => {
                let fields = [("scale", "int32"), ("value", "bytes")];
                describe_documented(&fields, "data.VariableScaleDecimal", "Variable scaled decimal")
            }
            (DecimalHandling::Precise, Some(scale)) => {
                let mut parameters = json!({"scale": scale.to_string()});
                if let Some((precision, _)) = self.find_precision() {
                    parameters["connect.decimal.precision"] = precision.to_string().into();
                }
                let name = "org.apache.kafka.connect.data.Decimal";
                json!({"type": "bytes", "name": name, "version": 1, "parameters": parameters})
            }
        }
    }

    /// Appends a decimal, given as the text of a `numeric`.
    pub(super) fn write_numeric(&self, text: &[u8], out: &mut Vec<u8>) -> Option<()> {
        match self.modes.decimal {
            DecimalHandling::Precise => return write_precise(text, self.find_scale(), out),
            DecimalHandling::Double => return write_float::<f64>(text, out),
            DecimalHandling::Text => {}
        }
        let text: &[u8] = match text {
            b"NaN" => b"NAN",
            b"Infinity" => b"POSITIVE_INFINITY",
            b"-Infinity" => b"NEGATIVE_INFINITY",
            _ => text,
        };
        write_string(text, out);
        Some(())
    }
}

/// Returns an amount as the text of a `numeric`. Whatever the locale puts around and between the
/// digits, they count the currency's smallest unit.
pub(super) fn parse_money(text: &[u8], decimals: u8) -> Option<Vec<u8>> {
    let mut number: Vec<u8> = text.iter().copied().filter(u8::is_ascii_digit).collect();
    let whole = number.len().checked_sub(decimals.into())?;
    if decimals > 0 {
        number.insert(whole, b'.');
    }
    if text.contains(&b'-') || text.contains(&b'(') {
        number.insert(0, b'-');
    }
    Some(number)
}

/// Appends a decimal with the declared scale. If no scale is declared, the value gets the smallest
/// scale that holds it.
fn write_precise(text: &[u8], declared: Option<i32>, out: &mut Vec<u8>) -> Option<()> {
    let unsigned = text.strip_prefix(b"-").unwrap_or(text);
    let mut halves = unsigned.splitn(2, |byte| *byte == b'.');
    let whole = halves.next()?;
    let fraction = halves.next().unwrap_or_default();
    let needed = fraction.iter().rposition(|digit| *digit != b'0').map_or(0, |last| last + 1);
    let scale = declared.or(needed.try_into().ok())?;
    let mut digits = [whole, fraction].concat();
    // Turn the digits into the value times 10^scale: 1.5 at scale 3 gives 1500, and 12300 at
    // scale -2 gives 123. Only zeros are cut, because PostgreSQL has already rounded the value to a
    // declared scale.
    digits.resize(whole.len().saturating_add_signed(scale.try_into().ok()?), b'0');
    whole.first().filter(|first| first.is_ascii_digit())?;
    if declared.is_none() {
        write!(out, "{{\"scale\":{scale},\"value\":").ok()?;
    }
    write_decimal(&digits, unsigned.len() < text.len(), out)?;
    out.extend(declared.is_none().then_some(b'}'));
    Some(())
}

/// Appends a float as Java writes it: always with a point, so that no reader takes it for an
/// integer, and with an exponent below 0.001 and from 10,000,000 on.
pub(super) fn write_float<F>(text: &[u8], out: &mut Vec<u8>) -> Option<()>
where
    F: std::str::FromStr + LowerExp + std::fmt::Debug,
{
    let number: F = str::from_utf8(text).ok()?.parse().ok()?;
    let scientific = format!("{number:e}");
    let Some((digits, exponent)) = scientific.split_once('e') else {
        return write!(out, "\"{}\"", scientific.replace("inf", "Infinity")).ok();
    };
    if (-3..7).contains(&exponent.parse::<i32>().ok()?) {
        return write!(out, "{number:?}").ok();
    }
    let point = if digits.contains('.') { "" } else { ".0" };
    write!(out, "{digits}{point}E{exponent}").ok()
}

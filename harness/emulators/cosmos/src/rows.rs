//! Reads and writes the binary form of a batch (HybridRow), which the .NET client uses.
//!
//! A batch is a header and then records. A record is a length, a checksum and a row. A row has its
//! schema's id, a bit for each plain field that is present, two numbers, the present fields, and
//! then tagged fields. Numbers are little-endian.
//!
//! Invariant: no input causes a panic, and a field that is not understood is refused.

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Each of these is the format's version and a schema's id. A batch's header also has its length.
const BATCH: &[u8] = b"\x81\xf0\xd8\xff\x7f\x01\x0a\0\0\0";
const RECORD: &[u8] = b"\x81\xf1\xd8\xff\x7f";
const OPERATION: &[u8] = b"\x81\x70\x54\xe1\x7f";
const RESULT: &[u8] = b"\x81\x71\x54\xe1\x7f";

/// The bits of the plain fields. Both schemas start with two numbers.
const NUMBERS: u8 = 0b11;
const ID: u8 = 1 << 4;
const DOCUMENT: u8 = 1 << 6;
const RESULT_ETAG: u8 = 1 << 2;
const RESULT_DOCUMENT: u8 = 1 << 3;

/// A tag is a field's type, and its place in the schema.
const TRUE: u8 = 3;
const TEXT: u8 = 20;
const INDEXING: [u8; 2] = [TEXT, 8];
const IF_MATCH: [u8; 2] = [TEXT, 9];
const IF_NONE_MATCH: [u8; 2] = [TEXT, 10];
const WITHOUT_CONTENT: [u8; 2] = [TRUE, 12];

const MALFORMED: &str = "the batch's binary rows are malformed";
const UNKNOWN: &str = "the batch has an option or operation that this emulator does not support";
const PATCH: &str = "this emulator cannot patch in a batch; replace the document instead";

/// One operation, as Microsoft's emulator reads it from JSON.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct BatchOperation {
    operation_type: &'static str,
    id: Option<String>,
    resource_body: Value,
    if_match: Option<String>,
    if_none_match: Option<String>,
    #[serde(skip)]
    is_without_content: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct BatchResult {
    status_code: u32,
    e_tag: Option<String>,
    resource_body: Option<Value>,
}

/// The bytes that are not read yet.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, count: usize) -> Result<&'a [u8], &'static str> {
        self.0.split_off(..count).ok_or(MALFORMED)
    }

    fn take_array<const N: usize>(&mut self) -> Result<[u8; N], &'static str> {
        self.take(N)?.try_into().map_err(|_| MALFORMED)
    }

    fn skip(&mut self, expected: &[u8]) -> Result<(), &'static str> {
        (self.take(expected.len())? == expected).then_some(()).ok_or(MALFORMED)
    }

    fn take_number(&mut self) -> Result<u32, &'static str> {
        self.take_array().map(u32::from_le_bytes)
    }

    /// Bytes after their length, which has seven bits in each byte. Four bytes cover any request.
    fn take_field(&mut self) -> Result<&'a [u8], &'static str> {
        let mut length = 0;
        for shift in [0, 7, 14, 21] {
            let [byte] = self.take_array()?;
            length |= usize::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return self.take(length);
            }
        }
        Err(MALFORMED)
    }

    fn take_text(&mut self) -> Result<String, &'static str> {
        String::from_utf8(self.take_field()?.to_vec()).map_err(|_| MALFORMED)
    }
}

/// Whether a batch is binary. JSON never starts with the format's version.
pub(crate) fn is_rows(content: &[u8]) -> bool {
    content.first() == BATCH.first()
}

pub(crate) fn decode(content: &[u8]) -> Result<Vec<BatchOperation>, &'static str> {
    let mut batch = Reader(content);
    batch.skip(BATCH)?;
    let mut operations = Vec::new();
    while operations.is_empty() || !batch.0.is_empty() {
        batch.skip(RECORD)?;
        let (length, checksum) = (batch.take_number()?, batch.take_number()?);
        let row = batch.take(length as usize)?;
        if crc32fast::hash(row) != checksum {
            return Err(MALFORMED);
        }
        operations.push(decode_row(row)?);
    }
    Ok(operations)
}

fn decode_row(row: &[u8]) -> Result<BatchOperation, &'static str> {
    let mut row = Reader(row);
    row.skip(OPERATION)?;
    let [present] = row.take_array()?;
    let operation_type = match row.take_number()? {
        0 => "Create",
        1 => return Err(PATCH),
        2 => "Read",
        4 => "Delete",
        5 => "Replace",
        20 => "Upsert",
        _ => return Err(UNKNOWN),
    };
    // The resource's type, which is always that of a document.
    row.take_number()?;
    if present & !(ID | DOCUMENT) != NUMBERS {
        return Err(UNKNOWN);
    }
    let mut operation = BatchOperation { operation_type, ..BatchOperation::default() };
    if present & ID != 0 {
        operation.id = Some(row.take_text()?);
    }
    if present & DOCUMENT != 0 {
        operation.resource_body = serde_json::from_slice(row.take_field()?)
            .map_err(|_| "a document in the batch is not JSON, or is nested too deeply")?;
    }
    while !row.0.is_empty() {
        match row.take_array()? {
            // The emulator has no indexes.
            INDEXING => drop(row.take_text()?),
            IF_MATCH => operation.if_match = Some(row.take_text()?),
            IF_NONE_MATCH => operation.if_none_match = Some(row.take_text()?),
            WITHOUT_CONTENT => operation.is_without_content = true,
            _ => return Err(UNKNOWN),
        }
    }
    Ok(operation)
}

/// Converts the emulator's results of these operations to rows.
pub(crate) fn encode(operations: &[BatchOperation], results: Value) -> Result<Vec<u8>, String> {
    let results: Vec<BatchResult> = serde_json::from_value(results).map_err(|e| e.to_string())?;
    let mut batch = BATCH.to_vec();
    for (operation, result) in operations.iter().zip(results) {
        let document = result.resource_body.filter(|_| !operation.is_without_content);
        let document = document.as_ref().map(Value::to_string);
        let (mut present, mut fields) = (NUMBERS, Vec::new());
        for (bit, text) in [(RESULT_ETAG, result.e_tag), (RESULT_DOCUMENT, document)] {
            if let Some(text) = text {
                present |= bit;
                push_field(&mut fields, text.as_bytes());
            }
        }
        // The second number is the sub-status, which the emulator never sets in a batch.
        let row =
            [RESULT, &[present], &result.status_code.to_le_bytes(), &[0; 4], &fields].concat();
        push_record(&mut batch, &row);
    }
    Ok(batch)
}

pub(crate) fn push_record(batch: &mut Vec<u8>, row: &[u8]) {
    let length = u32::try_from(row.len()).expect("a document has at most 2 MB");
    batch
        .extend([RECORD, &length.to_le_bytes(), &crc32fast::hash(row).to_le_bytes(), row].concat());
}

pub(crate) fn push_field(row: &mut Vec<u8>, bytes: &[u8]) {
    let mut length = bytes.len();
    while length >= 0x80 {
        row.push(length as u8 | 0x80);
        length >>= 7;
    }
    row.push(length as u8);
    row.extend(bytes);
}

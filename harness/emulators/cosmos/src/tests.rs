//! Sends the requests of Microsoft's .NET client, in gateway mode.

use azure_core::credentials::Secret;
use azure_core::hmac::hmac_sha256;
use azure_core::http::{Method, Request};
use azure_data_cosmos_driver::in_memory_emulator::{VirtualAccountConfig, VirtualRegion};
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::Response;
use serde_json::{Value, json};
use url::Url;

use crate::admin;
use crate::direct::Emulator;
use crate::places::RANGE;
use crate::request::Operation;
use crate::rows::{push_field, push_record};
use crate::service::{COUNT, Outcome, Service};

const KEY: &str = "a2V5";
const BASE: &str = "http://127.0.0.1:1/";
const LINK: &str = "dbs/shop/colls/contacts";
const KEY_HEADER: &str = "x-ms-documentdb-partitionkey";
/// What the client 3.64.0 sent to create one document.
const CAPTURED: &[u8] = b"\x81\xf0\xd8\xff\x7f\x01\x0a\0\0\0\x81\xf1\xd8\xff\x7f\x32\0\0\0\
    \xd4\xe5\x4a\xd1\x81\x70\x54\xe1\x7f\x43\0\0\0\0\x02\0\0\0\
    \x23{\"id\":\"b\",\"partitionKey\":\"b\",\"n\":1}";
const ODD: &str = "it's \"a\\b\"\n\u{1f600}";

type Headers<'a> = &'a [(&'static str, &'a str)];

struct Account(Service);

impl Account {
    /// Starts with a container of four ranges and five documents.
    async fn start() -> Self {
        let region = VirtualRegion::new("here", Url::parse(BASE).unwrap());
        let emulator = Emulator::try_new(VirtualAccountConfig::new(vec![region]).unwrap());
        let account = Self(Service::new(emulator.unwrap(), KEY));
        let new = Bytes::from(r#"{"database": "shop", "container": "contacts"}"#);
        admin::answer(&account.0, &hyper::Method::POST, "containers", &new).await;
        for mut document in [
            json!({"id": "1", "n": 1, "name": "x", "tags": ["t"]}),
            json!({"id": "2", "n": 2, "name": ODD, "value": {"first-name": "y"}}),
            json!({"id": "3", "n": 3, "name": null}),
            json!({"id": "4", "n": 4}),
            json!({"id": "5", "n": 10, "name": ""}),
        ] {
            document["partitionKey"] = document["id"].clone();
            let key = format!("[{}]", document["id"]);
            let answer = account.ask_docs(&[(KEY_HEADER, &key)], document.to_string()).await;
            assert_eq!(answer.status(), 201);
        }
        account
    }

    /// Sends a GET, or a POST if there is a body. `signed` is the resource's type and link.
    async fn ask(
        &self,
        path: &str,
        signed: &str,
        headers: Headers<'_>,
        body: Bytes,
    ) -> Response<Bytes> {
        let method = if body.is_empty() { Method::Get } else { Method::Post };
        let text = format!("{}\n{signed}\nnow\n\n", method.as_ref().to_lowercase());
        let signature = hmac_sha256(&text, &Secret::new(KEY)).unwrap();
        let base = Url::parse(BASE).unwrap();
        let mut request = Request::new(base.join(path).unwrap(), method);
        request.insert_header("authorization", format!("type=master&ver=1.0&sig={signature}"));
        for (name, value) in headers.iter().chain(&[("x-ms-date", "now")]) {
            request.insert_header(*name, (*value).to_owned());
        }
        request.set_body(body);
        let outcome = self.0.outcome(&base, &request, Operation::of(&request)).await;
        let Outcome::Answer(answer) = outcome else { panic!("the connection was closed") };
        let (parts, body) = answer.into_parts();
        Response::from_parts(parts, body.collect().await.unwrap().to_bytes())
    }

    async fn ask_docs(&self, headers: Headers<'_>, body: impl Into<Bytes>) -> Response<Bytes> {
        self.ask(&format!("{LINK}/docs"), &format!("docs\n{LINK}"), headers, body.into()).await
    }

    async fn get(&self, path: &str, signed: &str) -> Result<Value, String> {
        parse(&self.ask(path, signed, &[], Bytes::new()).await)
    }

    async fn run_batch(&self, rows: &[u8]) -> Response<Bytes> {
        let headers = [("x-ms-cosmos-is-batch-request", "True"), (KEY_HEADER, r#"["b"]"#)];
        self.ask_docs(&headers, rows.to_vec()).await
    }

    /// Gets a plan, and returns it with the results of its query in each range.
    async fn query(&self, text: &str) -> Result<(Value, Vec<Value>), String> {
        let parameters = json!([{"name": "@none", "value": null}, {"name": "@p", "value": "[x]"}]);
        let body = |text| json!({"query": text, "parameters": parameters}).to_string();
        let is_plan = [("x-ms-cosmos-is-query-plan-request", "True")];
        let plan = parse(&self.ask_docs(&is_plan, body(text)).await)?["queryInfo"].take();
        let text = plan["rewrittenQuery"].as_str().filter(|own| !own.is_empty()).unwrap_or(text);
        let text = text.replace("{documentdb-formattableorderbyquery-filter}", "true");
        let mut found = Vec::new();
        for range in ["0", "1", "2", "3"] {
            let headers = [("x-ms-documentdb-isquery", "True"), (RANGE, range)];
            let page = parse(&self.ask_docs(&headers, body(&text)).await)?;
            found.extend(page["Documents"].as_array().unwrap().clone());
        }
        Ok((plan, found))
    }
}

fn parse(answer: &Response<Bytes>) -> Result<Value, String> {
    let body: Value = serde_json::from_slice(answer.body()).unwrap();
    if answer.status().is_success() { Ok(body) } else { Err(format!("{} {body}", answer.status())) }
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, String>, words: &str) {
    let why = result.unwrap_err();
    assert!(why.starts_with("400") && why.contains(words), "{why}");
}

/// Returns a batch of operations, each with its number, id, document and tagged fields.
fn build_batch(operations: &[(u8, &str, &str, &[u8])]) -> Vec<u8> {
    let mut batch = CAPTURED[..10].to_vec();
    for (number, id, document, tagged) in operations {
        let present = if document.is_empty() { 0x13 } else { 0x53 };
        let mut row = [&CAPTURED[23..28], &[present, *number, 0, 0, 0, 2, 0, 0, 0]].concat();
        for field in [id, document].into_iter().filter(|field| !field.is_empty()) {
            push_field(&mut row, field.as_bytes());
        }
        push_record(&mut batch, &[&row, *tagged].concat());
    }
    batch
}

/// Returns each result's status, and whether it has a document.
fn list_results(answer: &Response<Bytes>) -> Vec<(u16, bool)> {
    let mut rest = answer.body().strip_prefix(&CAPTURED[..10]).unwrap();
    let mut results = Vec::new();
    while let Some(head) = rest.split_off(..13) {
        let row = rest.split_off(..usize::from(u16::from_le_bytes([head[5], head[6]]))).unwrap();
        assert_eq!(head[9..], crc32fast::hash(row).to_le_bytes());
        results.push((u16::from_le_bytes([row[6], row[7]]), row[5] & 8 != 0));
    }
    results
}

#[tokio::test]
async fn the_account_has_query_settings_and_ranges_are_listed_by_the_containers_id() {
    let account = Account::start().await;
    let settings = account.get("", "\n").await.unwrap()["queryEngineConfiguration"].take();
    assert!(settings.as_str().unwrap().contains("maxSqlQueryInputLength"));
    let container = account.get(LINK, &format!("colls\n{LINK}")).await.unwrap();
    let path = format!("{}pkranges", container["_self"].as_str().unwrap());
    let signed = format!("pkranges\n{}", container["_rid"].as_str().unwrap().to_lowercase());
    assert_eq!(account.get(&path, &signed).await.unwrap()["_count"], 4);
    for (path, signed, status) in [
        (path.as_str(), "pkranges\nother", "401"),
        ("dbs/shop/colls/contacts/pkranges", "pkranges\ncontacts", "401"),
        ("dbs/AAAAAQ==/colls/AAAAAYAAAAk=/pkranges", "pkranges\naaaaayaaaak=", "404"),
    ] {
        assert!(account.get(path, signed).await.unwrap_err().starts_with(status), "{path}");
    }
}

#[tokio::test]
async fn an_indexing_mode_is_stored_in_lower_case() {
    let account = Account::start().await;
    let new = json!({
        "id": "new",
        "partitionKey": {"paths": ["/partitionKey"], "kind": "Hash"},
        "indexingPolicy": {"indexingMode": "Consistent"},
    });
    let answer =
        account.ask("dbs/shop/colls", "colls\ndbs/shop", &[], new.to_string().into()).await;
    assert_eq!(answer.status(), 201);
    let stored = account.get("dbs/shop/colls/new", "colls\ndbs/shop/colls/new").await.unwrap();
    assert_eq!(stored["indexingPolicy"]["indexingMode"], "consistent");
}

#[tokio::test]
async fn a_binary_batch_is_saved_whole_or_not_at_all() {
    let account = Account::start().await;
    assert_eq!(list_results(&account.run_batch(CAPTURED).await), [(201, true)]);
    let read = account.run_batch(&build_batch(&[(2, "b", "", b"")])).await;
    let etag = &read.body()[37..38 + usize::from(read.body()[37])];
    let if_match = [b"\x14\x09", etag].concat();
    let changed = json!({"id": "b", "partitionKey": "b", "long": "x".repeat(20_000)}).to_string();
    let event = r#"{"id": "e", "partitionKey": "b"}"#;
    let save = build_batch(&[(5, "b", &changed, &if_match), (20, "e", event, b"\x03\x0c")]);
    assert_eq!(list_results(&account.run_batch(&save).await), [(200, true), (201, false)]);
    let stale =
        account.run_batch(&build_batch(&[(4, "e", "", b""), (4, "b", "", &if_match)])).await;
    assert_eq!(stale.status(), 207);
    assert_eq!(list_results(&stale), [(424, false), (412, false)]);
    let delete = account.run_batch(&build_batch(&[(4, "e", "", b"")])).await;
    assert_eq!(list_results(&delete), [(204, false)]);
}

#[tokio::test]
async fn malformed_rows_are_refused() {
    let account = Account::start().await;
    let row = &CAPTURED[23..];
    let with_checksum = |row: &[u8]| {
        let mut batch = CAPTURED[..10].to_vec();
        push_record(&mut batch, row);
        batch
    };
    let damage = |bytes: &[u8], at: usize| [&bytes[..at], &[0xff], &bytes[at + 1..]].concat();
    let mut batches = vec![with_checksum(&[&row[..14], &[0xff; 20]].concat())];
    batches.extend((1..CAPTURED.len()).map(|at| CAPTURED[..at].to_vec()));
    batches.extend((0..CAPTURED.len()).map(|at| damage(CAPTURED, at)));
    batches.extend((0..row.len()).map(|at| with_checksum(&row[..at])));
    // Bytes 10 to 13 are the resource's type, which is not read.
    batches.extend((0..10).chain(14..row.len()).map(|at| with_checksum(&damage(row, at))));
    batches.retain(|batch| batch != CAPTURED);
    for batch in batches {
        assert_eq!(account.run_batch(&batch).await.status(), 400, "{batch:x?}");
    }
}

#[tokio::test]
async fn a_filter_finds_what_it_finds_in_the_service() {
    let account = Account::start().await;
    let odd = Value::from(ODD);
    for (filter, expected) in [
        (r#"(root["name"] = "x")"#, "1"),
        (&format!(r#"(root["name"] = {odd})"#), "2"),
        (r#"root.name = 'it\'s "a\\b"\n\ud83d\ude00' -- it's odd"#, "2"),
        (r#"(root["name"] = "")"#, "5"),
        (r#"(root["value"]["first-name"] = "y")"#, "2"),
        (r#"(root["name"] != null)"#, "125"),
        (r#"(NOT (root["name"] = null))"#, "125"),
        ("root.name <> @none AND root.n>=2e+0", "25"),
        (r#"(root["name"] = null)"#, "3"),
        (r#"(root["name"] != "x")"#, "235"),
        ("root.n != 2 AND root.name <> @p", "135"),
        ("root.n != 1 + 1", "1345"),
        (r#"(root["id"] IN ("1", "4"))"#, "14"),
        (r#"(root["partitionKey"] = "4")"#, "4"),
        (r#"ARRAY_CONTAINS(root["tags"], "t") AND ["t"] = root.tags"#, "1"),
        (r#"STARTSWITH(root["name"], "IT", true) OR root.name LIKE "x%""#, "12"),
    ] {
        for order in ["", r#"ORDER BY root["value"] DESC"#, "OFFSET 0 LIMIT 9"] {
            let text = format!("SELECT VALUE root FROM root WHERE {filter}\n{order}");
            let (_, found) = account.query(&text).await.unwrap();
            let ids = found.iter().map(|one| one.get("payload").unwrap_or(one)["id"].as_str());
            let mut ids = Vec::from_iter(ids.map(Option::unwrap));
            ids.sort_unstable();
            assert_eq!(ids.concat(), expected, "{text}");
        }
    }
}

#[tokio::test]
async fn each_range_returns_its_part_of_an_aggregate() {
    let account = Account::start().await;
    for (call, operator, of_one, of_none) in [
        ("COUNT(1)", "Count", json!(1), json!(0)),
        (r#"SUM(root["n"])"#, "Sum", json!(10), json!(0)),
        ("MIN(root.n)", "Min", json!({"min": 10, "count": 1}), json!({"count": 0})),
        ("max(root.n)", "Max", json!({"max": 10, "count": 1}), json!({"count": 0})),
        ("AVG(root.n)", "Average", json!({"sum": 10, "count": 1}), json!({"sum": 0, "count": 0})),
    ] {
        let text = format!(r#"SELECT VALUE {call} FROM root WHERE root.id = "5" ORDER BY root.n"#);
        let (plan, found) = account.query(&text).await.unwrap();
        assert_eq!((&plan["aggregates"], &plan["orderBy"]), (&json!([operator]), &json!([])));
        let count = |item| found.iter().filter(|one| **one == json!([{"item": item}])).count();
        assert_eq!((count(of_one), count(of_none)), (1, 3), "{call}: {found:?}");
    }
}

#[tokio::test]
async fn a_query_that_is_not_supported_is_an_error() {
    let account = Account::start().await;
    for (text, words) in [
        ("SELECT COUNT(1) AS n FROM c", "SELECT VALUE COUNT"),
        ("SELECT VALUE COUNT(1) + 1 FROM c", "SELECT VALUE COUNT"),
        ("SELECT c.name FROM c GROUP BY c.name", "GROUP BY"),
        ("SELECT * FROM c WHERE EXISTS(SELECT VALUE t FROM t IN c.tags)", "subqueries"),
        ("SELECT * FROM c WHERE RegexMatch(c.name, 'x')", "unknown function"),
        ("SELECT * FROM c WHERE ARRAY_CONTAINS(c.tags, {'a': 1}, true)", "third argument"),
        ("SELECT * FROM c WHERE c.name LIKE @p", "LIKE"),
        ("SELECT * FROM c WHERE null != c.name", "IS_NULL"),
        ("SELECT * FROM c WHERE c.tags[0] != null", "IS_NULL"),
        ("SELECT * FROM c WHERE c.name = \"x", "malformed"),
    ] {
        assert_refused(account.query(text).await, words);
    }
}

#[tokio::test]
async fn a_mode_that_is_not_supported_is_an_error() {
    let account = Account::start().await;
    assert_refused(account.get("addresses/?$resolveFor=x", "docs\nx").await, "Gateway");
    assert_refused(parse(&account.run_batch(&build_batch(&[(1, "b", "{}", b"")])).await), "patch");
    let resumed = r#"{"query": "SELECT * FROM c", "resumeFilter": {"value": [1]}}"#;
    for (header, body, words) in [
        (("x-ms-cosmos-batch-atomic", "False"), CAPTURED, "bulk"),
        (("a-im", "Full-Fidelity Feed"), b"", "deletes"),
        (("x-ms-documentdb-isquery", "True"), resumed.as_bytes(), "continuation"),
    ] {
        assert_refused(parse(&account.ask_docs(&[header], body).await), words);
    }
}

#[tokio::test]
async fn the_end_of_the_change_feed_has_a_count() {
    let account = Account::start().await;
    let headers = [("a-im", "Incremental Feed"), (RANGE, "0"), ("if-none-match", "*")];
    let answer = account.ask_docs(&headers, "").await;
    assert_eq!(answer.status(), 304);
    assert_eq!(answer.headers()[COUNT], "0");
}

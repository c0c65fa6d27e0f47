//! `status --url`: the overview of a running relay, from its API.
//!
//! Invariant: the token never crosses the network in plain text, and no redirect is followed.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use postrider_adapter::text::escape;
use postrider_core::{Notice, codes};
use postrider_host::error::{NotReady, Usage};
use postrider_kinds::KINDS;
use postrider_transport::tls::{self, Verify};
use postrider_transport::{TlsConfig, find_trust_error, is_loopback};
use serde_json::Value as Json;
use url::form_urlencoded::byte_serialize;

use super::advice::print_advice;
use super::fleet;
use super::prepare::{block_on, find_selection};
use crate::args::remote::RemoteArgs;
use crate::args::{GlobalArgs, StatusArgs};
use crate::output::Output;

/// The request's timeout. It exceeds the relay's own 30 s, after which the relay sends an error.
const TIMEOUT: Duration = Duration::from_secs(40);
/// The size limit of the relay's answer. It is far more than an overview needs.
const MAX_ANSWER_BYTES: usize = 4 * 1024 * 1024;
/// The limit on the answer's size grows by this much for each member in a list.
const MAX_MEMBER_BYTES: usize = 1024;
/// The most members that are requested.
const MAX_MEMBERS: u64 = 100_000;

/// Prints the relay's overview.
///
/// # Errors
/// When the relay can't be reached, or refuses the request.
pub(super) fn run(global: &GlobalArgs, args: &StatusArgs, output: Output) -> Result<ExitCode> {
    let prefix = find_selection(global)?.map_or(String::new(), |name| {
        format!("/members/{}", String::from_iter(byte_serialize(name.as_bytes())))
    });
    let overview = block_on(async {
        let overview = fetch(&args.remote, &format!("{prefix}/api/v1/overview"), 0).await?;
        // A fleet's overview has only its worst members, but `--all` and `--json` show all members.
        match overview["matching"].as_u64() {
            Some(total) if args.all || output.json => {
                let path = format!("/api/v1/members?limit={MAX_MEMBERS}");
                fetch(&args.remote, &path, total.min(MAX_MEMBERS).try_into()?).await
            }
            _ => Ok(overview),
        }
    })?;
    if output.json {
        output.print_json(&overview)?;
    } else if overview["members"].is_array() {
        fleet::status::print(&overview, args.all, output)?;
    } else {
        print(&overview, output)?;
    }
    let is_well = overview["needsAttention"] == false;
    Ok(if args.check && !is_well { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

async fn fetch(args: &RemoteArgs, path: &str, members: usize) -> Result<Json> {
    let url = args.url.as_ref().and_then(|url| url.join(path).ok());
    let url = url.filter(|url| matches!(url.scheme(), "http" | "https") && url.username() == "");
    let url =
        url.ok_or(Usage("--url: use the form http://HOST:PORT or https://HOST:PORT".to_owned()))?;
    let token = std::env::var("POSTRIDER_TOKEN").ok().filter(|token| !token.is_empty());
    let mut client = reqwest::Client::builder().no_proxy().timeout(TIMEOUT);
    if url.scheme() == "https" {
        let mut trust = TlsConfig::new();
        trust.ca_file.clone_from(&args.ca_file);
        client = client.tls_backend_preconfigured(tls::load(&trust, Verify::Full)?);
    } else if token.is_some() && !url.host_str().is_some_and(is_loopback) {
        let text = "--url: the token would cross the network in plain text; use https://";
        return Err(Usage(text.to_owned()).into());
    } else {
        // Trust no authority. Otherwise the client would load the system's certificates, even for
        // HTTP.
        client = client.tls_certs_only([]);
    }
    let client = client.redirect(reqwest::redirect::Policy::none()).build();
    let mut request = client.context("create an HTTP client")?.get(url.clone());
    if let Some(token) = token {
        request = request.bearer_auth(token.trim());
    }
    let answer = request.send().await.map_err(|cause| {
        find_trust_error("connect", "--ca-file", &cause).map_or(cause.into(), anyhow::Error::new)
    });
    let mut answer = answer.with_context(|| NotReady(format!("request {url}")))?;
    let max_bytes = MAX_ANSWER_BYTES + members * MAX_MEMBER_BYTES;
    let mut body = Vec::new();
    while let Some(chunk) = answer.chunk().await.context("read the relay's answer")? {
        body.extend_from_slice(&chunk);
        ensure!(body.len() <= max_bytes, "request {url}: the response is too large");
    }
    let status = answer.status();
    let document = serde_json::from_slice(&body).unwrap_or(Json::Null);
    if status == reqwest::StatusCode::UNAUTHORIZED {
        bail!("request {url}: {status}; set POSTRIDER_TOKEN to the relay's viewer_token");
    }
    if !status.is_success() || !document["needsAttention"].is_boolean() {
        let usual = if path.starts_with("/members/") {
            "this is not the admin listener of several routes or a fleet"
        } else {
            "this is not a relay's admin listener"
        };
        let detail = document["detail"].as_str().unwrap_or(usual);
        bail!("request {url}: {status}: {detail}");
    }
    Ok(document)
}

fn print(overview: &Json, output: Output) -> Result<()> {
    let text = |value: &Json| value.as_str().unwrap_or("-").to_owned();
    let list = |name: &str| overview[name].as_array().into_iter().flatten();
    fleet::status::print_summary(overview, output)?;
    let [source, group, relay] = ["source", "group", "relay"].map(|name| text(&overview[name]));
    output.print_line(escape(&format!("{source}, group {group}, relay {relay}")))?;
    output.print_line("")?;
    let rows = list("sinks").map(fleet::status::format_row);
    let heading = ["SINK", "STATE", "PUBLISHED", "DEAD LETTERS", "PENDING", "LAG"];
    output.print_table(&heading, &rows.collect::<Vec<_>>())?;
    let findings = list("findings").map(|one| {
        let code = one["id"].as_str().and_then(|id| KINDS.find_code(id));
        Notice::new(code, text(&one["found"])).with_remedy(text(&one["remedy"]))
    });
    let pauses = list("pauses")
        .map(|one| format!("{} was paused {}", text(&one["scope"]), text(&one["origin"])))
        .map(|text| codes::CONTROLS_PAUSED.notice(text));
    print_advice(&findings.chain(pauses).collect::<Vec<_>>(), &[], output)
}

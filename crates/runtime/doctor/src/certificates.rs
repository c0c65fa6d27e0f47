//! Checks how long the certificates in files and of servers remain valid.
//!
//! Invariant: no login and no request follows the handshake.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use postrider_adapter::text::format_duration;
use postrider_adapter::{Checklist, Finding, TlsEndpoint, TlsPreamble, run_bounded};
use postrider_core::{Clock, Error, Result, codes};
use postrider_relay::SystemClock;
use postrider_settings::{Section, Settings};
use postrider_transport::tls::{self, ClientConfig, ServerName, Verify};
use postrider_transport::{TlsConfig, connect_to_any, network_error};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio_rustls::TlsConnector;
use x509_cert::Certificate;
use x509_cert::der::Decode;
use x509_cert::time::Validity;

/// How long before its expiry a certificate is reported: enough time to renew it by hand.
const WARN_BEFORE: Duration = Duration::from_secs(14 * 24 * 60 * 60);
/// The size limit of the line that a server sends before the TLS handshake.
const MAX_GREETING_BYTES: u64 = 64 * 1024;
/// PostgreSQL's message SSLRequest.
const POSTGRES_TLS_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];

fn parse_dates(der: &[u8]) -> Option<Validity> {
    Some(*Certificate::from_der(der).ok()?.tbs_certificate().validity())
}

/// Describes the certificate's expiry if it is near or past. Short-lived certificates are
/// renewed automatically, usually with a third of their lifetime left, so they are reported
/// only in the last quarter.
fn describe_end(dates: Validity) -> Option<String> {
    let end = dates.not_after.to_unix_duration();
    let now = Duration::from_millis(SystemClock.now().as_millis());
    let margin = WARN_BEFORE.min(end.saturating_sub(dates.not_before.to_unix_duration()) / 4);
    match end.checked_sub(now) {
        None => Some("has expired".to_owned()),
        Some(left) => (left < margin).then(|| format!("expires in {}", format_duration(left))),
    }
}

/// Checks the dates in `client_certificate_file` and `ca_file`.
pub(crate) fn examine_certificate_files(checklist: &mut Checklist, section: &Section) {
    // In a client's file, only the first certificate is its own. A CA bundle may hold expired
    // certificates, so only its latest expiry counts.
    for (key, count) in [("client_certificate_file", 1), ("ca_file", usize::MAX)] {
        let Some(file) = section.find::<PathBuf>(key) else { continue };
        let text = postrider_settings::read_pem_file(&file).unwrap_or_default();
        let all = CertificateDer::pem_slice_iter(&text).map_while(Result::ok);
        let dates = all.take(count).filter_map(|der| parse_dates(&der));
        let Some(last) = dates.max_by_key(|dates| dates.not_after.to_unix_duration()) else {
            checklist.skip(codes::TLS_FILES, &format!("{key} has no readable certificate"));
            continue;
        };
        let finding = describe_end(last).map(|end| {
            let remedy = format!("replace {file:?} with a renewed certificate");
            Finding::new(format!("{key}: the certificate {end}"), remedy)
        });
        checklist.record(codes::TLS_FILES, finding);
    }
}

/// Checks the dates of each server's own certificate. Returns the first failed handshake.
///
/// # Errors
/// When a server cannot be reached, or fails the verification that `verify` asks for.
pub(crate) async fn examine_servers(
    checklist: &mut Checklist,
    section: &Section,
    endpoints: &[TlsEndpoint],
    verify: Verify,
) -> Result<()> {
    if endpoints.is_empty() {
        return Ok(());
    }
    let mut files = TlsConfig::read(section);
    if verify != Verify::Full {
        // A server that is not verified must not receive the client's certificate.
        (files.client_certificate_file, files.client_key_file) = (None, None);
    }
    let config = tls::load(&files, verify).map(Arc::new);
    let fetch = async |endpoint: &TlsEndpoint| {
        let context = format!("connect to {}:{} with TLS", endpoint.host, endpoint.port);
        let fetched = fetch_dates(endpoint, config.clone()?).await;
        fetched.map_err(|cause| network_error(&context, cause))
    };
    let results = join_all(endpoints.iter().map(|one| run_bounded(fetch(one)))).await;
    // Record the failures first, so that the check cannot pass if one server was not reached.
    for result in results.iter().filter(|result| !matches!(result, Ok(Some(_)))) {
        let unread = "the certificate's dates cannot be read".to_owned();
        checklist.skip(codes::TLS_DAYS_LEFT, &result.as_ref().err().map_or(unread, Error::chain));
    }
    for (TlsEndpoint { host, port, .. }, result) in endpoints.iter().zip(&results) {
        let Ok(Some(dates)) = result else { continue };
        let finding = describe_end(*dates).map(|end| {
            let found = format!("the certificate of {host}:{port} {end}");
            Finding::new(found, "renew the server's certificate")
        });
        checklist.record(codes::TLS_DAYS_LEFT, finding);
    }
    results.into_iter().try_for_each(|result| result.map(drop))
}

async fn fetch_dates(
    endpoint: &TlsEndpoint,
    config: Arc<ClientConfig>,
) -> io::Result<Option<Validity>> {
    let found = tokio::net::lookup_host((endpoint.host.as_str(), endpoint.port)).await?;
    let permitted: Vec<_> = found.filter(|address| (endpoint.is_permitted)(address.ip())).collect();
    if permitted.is_empty() {
        return Err(io::Error::other(
            "the host has only private addresses; set allow_private = true to allow them",
        ));
    }
    let mut socket = connect_to_any(permitted).await?;
    match endpoint.greeting {
        TlsPreamble::None => {}
        TlsPreamble::Line => {
            let mut reader = BufReader::new((&mut socket).take(MAX_GREETING_BYTES));
            reader.read_until(b'\n', &mut Vec::new()).await?;
        }
        TlsPreamble::Postgres => {
            socket.write_all(&POSTGRES_TLS_REQUEST).await?;
            socket.read_u8().await?;
        }
    }
    let name = ServerName::try_from(endpoint.host.clone()).map_err(io::Error::other)?;
    let stream = TlsConnector::from(config).connect(name, socket).await?;
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    Ok(chain.first().and_then(|der| parse_dates(der)))
}

#[cfg(test)]
mod tests {
    use postrider_settings::Lookup;

    use super::*;
    use postrider_host::config::{Requirement, load};

    /// A host can resolve to a public address for the start check, and to a private one afterwards.
    #[tokio::test]
    async fn the_handshake_reaches_a_private_address_only_where_that_is_allowed() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("postrider.toml");
        for (key, expected) in
            [("", "set allow_private = true"), ("allow_private = true", "refused")]
        {
            let text = format!(
                "[source]\nkind = 'sqlite'\nurl = 'app.db'\n[[sink]]\nkind = 'webhook'\n\
                 url = 'https://hooks.example/'\nsigning_keys = ['whsec_{}']\n{key}",
                "QUJD".repeat(11)
            );
            std::fs::write(&file, text).expect("written");
            let config = load(
                postrider_kinds::KINDS,
                &file,
                None,
                Requirement::SourceAndSinks,
                Lookup::Resolve,
            )
            .expect("usable");
            let sink = &config.sinks[0].chosen;
            let public = sink.adapter.list_tls_endpoints(&sink.section).remove(0);
            let private = [TlsEndpoint { host: "127.0.0.1".into(), port: 1, ..public }];
            let mut checklist = Checklist::new("", &[]);
            let section = &config.sinks[0].chosen.section;
            let result = examine_servers(&mut checklist, section, &private, Verify::Nothing).await;
            let text = result.expect_err("nothing listens").chain();
            assert!(text.contains(expected), "{text}");
        }
    }
}

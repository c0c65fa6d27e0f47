//! Turns a [`TlsConfig`] into what TLS libraries take.
//!
//! Invariant: with `ca_file`, the system's certificate authorities are trusted only if
//! `system_roots` is set. No error repeats the content of a file.

use std::path::Path;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use postrider_core::{Error, Result};
use postrider_settings::read_pem_file;
pub use rustls::ClientConfig;
use rustls::RootCertStore;
use rustls::crypto::aws_lc_rs::default_provider;
pub use rustls::pki_types::ServerName;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use crate::config::TlsConfig;
use crate::verifier::{Roots, Verifier};

/// Bytes in one line of PEM: 64 characters of base64 (RFC 7468).
const PEM_LINE_BYTES: usize = 48;

/// What a client checks in the server's certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verify {
    /// A trusted authority issued the certificate for this host.
    Full,
    /// A trusted authority issued the certificate, for any host.
    Authority,
    /// No check: anybody on the network can impersonate the server.
    Nothing,
}

/// Returns whether the settings name a certificate or key file. If they name none, a client
/// library's default TLS setup can be used.
pub fn has_files(config: &TlsConfig) -> bool {
    config.ca_file.is_some()
        || config.client_certificate_file.is_some()
        || config.client_key_file.is_some()
}

/// Reads the files and returns the settings for rustls. X.509 v1 client certificates work.
///
/// # Errors
/// `Permanent`, naming the setting and the file that cannot be used, or if no authority is trusted.
pub fn load(config: &TlsConfig, verify: Verify) -> Result<ClientConfig> {
    config.check()?;
    let builder = ClientConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()
        .expect("the default provider supports the default versions");
    let roots = (verify != Verify::Nothing).then(|| load_roots(config)).transpose()?;
    let verifier = Verifier {
        roots: roots.map(|roots| Roots::new(roots, config)),
        checks_host: verify == Verify::Full,
        algorithms: builder.crypto_provider().signature_verification_algorithms,
    };
    let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
    let Some((chain, key)) = read_identity(config)? else {
        return Ok(builder.with_no_client_auth());
    };
    Ok(builder
        .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(pair_with_key(chain, key)?))))
}

/// Returns all trusted authorities as PEM, for a library that sets up TLS itself.
///
/// # Errors
/// `Permanent` if `ca_file` cannot be used, or if no authority is trusted.
pub fn load_roots_pem(config: &TlsConfig) -> Result<String> {
    Ok(load_roots(config)?.iter().map(|der| encode_pem(der)).collect())
}

type Certificates = Vec<CertificateDer<'static>>;

/// Decides which authorities are trusted.
fn load_roots(config: &TlsConfig) -> Result<Certificates> {
    let is_valid = |root: &CertificateDer<'_>| RootCertStore::empty().add(root.clone()).is_ok();
    let mut roots = Vec::new();
    if let Some(file) = &config.ca_file {
        roots = read_certificates("ca_file", file)?;
        if !roots.iter().all(is_valid) {
            let text = format!("{} has a malformed certificate", file.display());
            return Err(Error::for_setting("ca_file", text));
        }
    }
    if config.ca_file.is_none() || config.system_roots {
        roots.extend(rustls_native_certs::load_native_certs().certs.into_iter().filter(is_valid));
    }
    if roots.is_empty() {
        return Err(Error::permanent("TLS: this system has no certificate authorities")
            .with_remedy("install the package ca-certificates, or set ca_file")
            .with_key("ca_file"));
    }
    Ok(roots)
}

fn read_identity(config: &TlsConfig) -> Result<Option<(Certificates, PrivateKeyDer<'static>)>> {
    let (Some(chain), Some(key)) = (&config.client_certificate_file, &config.client_key_file)
    else {
        return Ok(None);
    };
    let chain = read_certificates("client_certificate_file", chain)?;
    let key = read_pem_file(key)
        .map_err(pem::Error::Io)
        .and_then(|text| PrivateKeyDer::from_pem_slice(&text))
        .map_err(|cause| file_error("client_key_file", key, "an unencrypted key", cause))?;
    Ok(Some((chain, key)))
}

/// Pairs a certificate with its private key, and checks that they belong together. rustls's own
/// check parses the certificate and refuses X.509 v1. So this function searches the certificate's
/// bytes for the public key, which every version encodes in the same way.
fn pair_with_key(chain: Certificates, key: PrivateKeyDer<'static>) -> Result<CertifiedKey> {
    let key = default_provider().key_provider.load_private_key(key).map_err(|cause| {
        Error::for_setting("client_key_file", "this key is not supported")
            .with_remedy("use an RSA, ECDSA or Ed25519 key")
            .with_source(cause)
    })?;
    if let (Some(leaf), Some(public)) = (chain.first(), key.public_key())
        && !leaf.windows(public.len()).any(|part| part == public.as_ref())
    {
        let text = "the key does not belong to the first certificate in client_certificate_file";
        return Err(Error::for_setting("client_key_file", text));
    }
    Ok(CertifiedKey::new(chain, key))
}

fn read_certificates(key: &'static str, file: &Path) -> Result<Certificates> {
    let refuse = |cause| file_error(key, file, "a certificate", cause);
    let text = read_pem_file(file).map_err(pem::Error::Io).map_err(refuse)?;
    let found: Certificates =
        CertificateDer::pem_slice_iter(&text).collect::<Result<_, _>>().map_err(refuse)?;
    if found.is_empty() {
        return Err(refuse(pem::Error::NoItemsFound));
    }
    Ok(found)
}

fn file_error(key: &'static str, file: &Path, wanted: &str, cause: pem::Error) -> Error {
    let text = format!("cannot read {wanted} in PEM format from {}", file.display());
    match cause {
        pem::Error::Io(cause) => Error::for_setting(key, text).with_source(cause),
        // The parser's errors quote lines of the file, which may hold a key.
        _ => Error::for_setting(key, text),
    }
}

fn encode_pem(der: &[u8]) -> String {
    let body: String = der.chunks(PEM_LINE_BYTES).map(|row| STANDARD.encode(row) + "\n").collect();
    format!("-----BEGIN CERTIFICATE-----\n{body}-----END CERTIFICATE-----\n")
}

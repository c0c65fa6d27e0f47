//! TLS for the listeners of `[admin]` and `[serve]`.
//!
//! Invariant: a renewed certificate needs no restart, and no error repeats the content of a file.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use postrider_core::{Error, Result, Secret};
use postrider_http::{Connection, Handshake};
use postrider_settings::read_pem_file;
use postrider_transport::{Reload, Reloading, TlsConfig};
use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::TlsAcceptor;

struct Identity(TlsAcceptor);

impl Reload for Identity {
    /// The section's name, and the files of the certificate chain and of the key.
    type Config = (&'static str, PathBuf, PathBuf);
    const ADAPTER: &'static str = "listener";

    fn list_secrets(_: &mut Self::Config) -> Vec<&mut Secret> {
        Vec::new()
    }

    fn build((section, chain, key): &Self::Config) -> Result<Self> {
        let chain = read_pem_file(chain)
            .map_err(pem::Error::Io)
            .and_then(|text| CertificateDer::pem_slice_iter(&text).collect())
            .map_err(|cause| describe_unreadable(section, "certificate_file", chain, cause))?;
        let key = read_pem_file(key)
            .map_err(pem::Error::Io)
            .and_then(|text| PrivateKeyDer::from_pem_slice(&text))
            .map_err(|cause| describe_unreadable(section, "key_file", key, cause))?;
        let builder = ServerConfig::builder_with_provider(Arc::new(default_provider()))
            .with_safe_default_protocol_versions()
            .expect("the default provider supports the default versions");
        let config = builder.with_no_client_auth().with_single_cert(chain, key);
        let config = config.map_err(|cause| {
            let text = format!(
                "{section}.certificate_file: the file has no certificate that matches the \
                     key in key_file"
            );
            Error::permanent(text).with_source(cause)
        })?;
        Ok(Self(Arc::new(config).into()))
    }

    fn has_same_address(&self, _: &Self) -> bool {
        true
    }
}

fn describe_unreadable(section: &str, key: &str, file: &Path, cause: pem::Error) -> Error {
    let error = Error::permanent(format!("{section}.{key}: cannot read {} as PEM", file.display()));
    match cause {
        pem::Error::Io(cause) => error.with_source(cause),
        // The parser's errors quote lines of the file, which may hold a key.
        _ => error,
    }
}

/// Returns the listener's handshake, or `None` if it has no certificate.
pub fn load_handshake(
    section: &'static str,
    certificate_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
) -> Result<Option<Handshake>> {
    let Some((chain, key)) = certificate_file.zip(key_file) else { return Ok(None) };
    // This `TlsConfig` only tells `Reloading` which files to watch.
    let mut followed = TlsConfig::new();
    followed.client_certificate_file = Some(chain.clone());
    followed.client_key_file = Some(key.clone());
    let identity = Reloading::<Identity>::new((section, chain, key), &followed)?;
    Ok(Some(Box::new(move |socket| {
        let accepting = identity.get_recent().0.accept(socket);
        Box::pin(async move { Ok(Box::new(accepting.await?) as Box<dyn Connection>) })
    })))
}

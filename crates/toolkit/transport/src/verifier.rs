//! Checks a server's certificate: its issuer and its host, or less if a database URL asks for that.
//!
//! Invariant: the server always has to prove that it holds the certificate's private key.

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{
    verify_server_cert_signed_by_trust_anchor as verify_chain, verify_server_name,
};
use rustls::crypto::{
    WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
    verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use webpki::{EndEntityCert, RawPublicKeyEntity};

use crate::config::TlsConfig;

/// The certificates that a client trusts.
#[derive(Debug)]
pub(crate) struct Roots {
    store: RootCertStore,
    /// Those that a server may also present as its own.
    pinned: Vec<CertificateDer<'static>>,
}

impl Roots {
    /// Without `ca_file` nothing is pinned, because some adapters then use the system's own check,
    /// and the doctor must come to the same result.
    pub(crate) fn new(certificates: Vec<CertificateDer<'static>>, config: &TlsConfig) -> Self {
        let mut store = RootCertStore::empty();
        store.add_parsable_certificates(certificates.iter().cloned());
        Self { store, pinned: if config.ca_file.is_some() { certificates } else { Vec::new() } }
    }

    /// Explains or excuses a flaw that is usual in a self-signed certificate. If the server's
    /// certificate is itself trusted, byte for byte, then no issuer needs to vouch for it. webpki
    /// has checked the dates before it reports such a flaw.
    fn reconsider(&self, leaf: &CertificateDer<'_>, error: Error) -> Result<(), Error> {
        if !matches!(&error, Error::InvalidCertificate(flaw) if is_flaw_of_self_signing(flaw)) {
            return Err(error);
        }
        if self.pinned.iter().any(|root| root.as_ref() == leaf.as_ref()) {
            return Ok(());
        }
        let is_self_issued =
            EndEntityCert::try_from(leaf).is_ok_and(|leaf| leaf.issuer() == leaf.subject());
        Err(if is_self_issued { CertificateError::UnknownIssuer.into() } else { error })
    }
}

/// Returns whether the certificate is marked as a CA's, as `openssl req -x509` does by default, or
/// has an outdated signature, such as one with SHA-1. webpki refuses both even in a trusted root.
pub(crate) fn is_flaw_of_self_signing(flaw: &CertificateError) -> bool {
    match flaw {
        CertificateError::Other(other) => {
            other.0.downcast_ref() == Some(&webpki::Error::CaUsedAsEndEntity)
        }
        _ => matches!(flaw, CertificateError::UnsupportedSignatureAlgorithmContext { .. }),
    }
}

/// Checks as much of a server's certificate as its fields say.
#[derive(Debug)]
pub(crate) struct Verifier {
    /// The authorities that may have issued the certificate. `None` accepts any certificate.
    pub(crate) roots: Option<Roots>,
    /// Whether a certificate from one of `roots` must also name the host.
    pub(crate) checks_host: bool,
    pub(crate) algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(roots) = &self.roots {
            let parsed = ParsedCertificate::try_from(leaf)?;
            verify_chain(&parsed, &roots.store, intermediates, now, self.algorithms.all)
                .or_else(|error| roots.reconsider(leaf, error))?;
            if self.checks_host {
                verify_server_name(&parsed, name)?;
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Some(key) = read_version_1_key(certificate) else {
            return verify_tls12_signature(message, certificate, signed, &self.algorithms);
        };
        let key = RawPublicKeyEntity::try_from(&key).map_err(|_| CertificateError::BadEncoding)?;
        // In TLS 1.2 a signature scheme names no curve, so each algorithm of the scheme is tried.
        let schemes = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        schemes
            .flat_map(|(_, algorithms)| algorithms.iter())
            .any(|algorithm| key.verify_signature(*algorithm, message, signed.signature()).is_ok())
            .then(HandshakeSignatureValid::assertion)
            .ok_or_else(|| CertificateError::BadSignature.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match read_version_1_key(certificate) {
            Some(key) => {
                verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
            }
            None => verify_tls13_signature(message, certificate, signed, &self.algorithms),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Returns the public key if the certificate is X.509 v1. In webpki, only the parser for trust
/// anchors reads that version. Parsing the certificate as an anchor does not make it trusted.
fn read_version_1_key(leaf: &CertificateDer<'_>) -> Option<SubjectPublicKeyInfoDer<'static>> {
    let Err(webpki::Error::UnsupportedCertVersion) = EndEntityCert::try_from(leaf) else {
        return None;
    };
    webpki::anchor_from_trusted_cert(leaf).ok().map(|parsed| webpki::spki_for_anchor(&parsed))
}

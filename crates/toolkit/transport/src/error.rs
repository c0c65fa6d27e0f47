//! Gives codes to the failures that every connection shares: name resolution, network and TLS.

use std::error::Error as StdError;
use std::io::{self, ErrorKind};

use postrider_core::{Code, Error, codes};
use rustls::CertificateError;

use crate::verifier::is_flaw_of_self_signing;

/// Walks through a driver's error and its causes, and returns the first code that fits.
pub fn find_code(error: &(dyn StdError + 'static)) -> Option<&'static Code> {
    list_causes(error).find_map(|layer| {
        let own = layer.downcast_ref().and_then(Error::code);
        own.or_else(|| classify_io(layer.downcast_ref()?))
            .or_else(|| classify_tls(layer.downcast_ref()?))
    })
}

/// Returns a `Transient` error with this cause and its [code](find_code). If the cause is an
/// untrusted certificate, the error says so, and advises the setting `ca_file`.
pub fn network_error(action: &str, cause: impl StdError + Send + Sync + 'static) -> Error {
    find_trust_error(action, "ca_file", &cause).unwrap_or_else(|| {
        Error::transient(action.to_owned()).with_code(find_code(&cause)).with_source(cause)
    })
}

/// If an untrusted certificate caused `error`, returns a `Transient` error that says so. Its remedy
/// names `ca_key`, the setting whose file [`tls::load`](crate::tls::load) trusts for this server.
pub fn find_trust_error(
    action: &str,
    ca_key: &str,
    error: &(dyn StdError + 'static),
) -> Option<Error> {
    let flaw = list_causes(error).find_map(|layer| layer.downcast_ref::<rustls::Error>())?;
    let code = classify_tls(flaw).filter(|code| *code == codes::TLS_TRUST)?;
    let text = format!("{action}: the server's certificate is not trusted");
    let remedy = format!(
        "set {ca_key} to the PEM file of the CA that issued it, or of the certificate itself if it \
         is self-signed; if you have, check that the server sends its whole chain, and that a \
         certificate from a CA has CA:FALSE"
    );
    Some(Error::transient(text).with_remedy(remedy).with_code(code).with_source(flaw.clone()))
}

/// Iterates over an error and its causes. This includes the error inside an `io::Error`, which
/// `source` skips.
pub fn list_causes<'a>(
    error: &'a (dyn StdError + 'static),
) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    std::iter::successors(Some(error), |&layer| {
        match layer.downcast_ref().and_then(io::Error::get_ref) {
            Some(inner) => Some(inner),
            None => layer.source(),
        }
    })
}

fn classify_io(error: &io::Error) -> Option<&'static Code> {
    match error.kind() {
        ErrorKind::ConnectionRefused
        | ErrorKind::HostUnreachable
        | ErrorKind::NetworkUnreachable
        | ErrorKind::TimedOut => Some(codes::NET_CONNECT),
        // The standard library has no kind for the resolver's errors.
        _ => error.to_string().starts_with("failed to lookup address").then_some(codes::NET_NAME),
    }
}

fn classify_tls(error: &rustls::Error) -> Option<&'static Code> {
    use CertificateError::*;
    let rustls::Error::InvalidCertificate(cause) = error else { return None };
    match cause {
        // The signature is bad if a trusted authority has the issuer's name but another key, as
        // after a server has made itself a new certificate.
        UnknownIssuer | BadSignature | UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            Some(codes::TLS_TRUST)
        }
        _ if is_flaw_of_self_signing(cause) => Some(codes::TLS_TRUST),
        NotValidForName | NotValidForNameContext { .. } => Some(codes::TLS_NAME),
        Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. } => {
            Some(codes::TLS_EXPIRED)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_is_found_by_its_type_below_other_layers() {
        let other_key = CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext {
            signature_algorithm_id: Vec::new(),
            public_key_algorithm_id: Vec::new(),
        };
        let tls = |flaw| io::Error::other(rustls::Error::InvalidCertificate(flaw));
        for (cause, code) in [
            (ErrorKind::ConnectionRefused.into(), Some(codes::NET_CONNECT)),
            (io::Error::other("failed to lookup address information"), Some(codes::NET_NAME)),
            (tls(CertificateError::UnknownIssuer), Some(codes::TLS_TRUST)),
            (tls(CertificateError::BadSignature), Some(codes::TLS_TRUST)),
            (tls(other_key), Some(codes::TLS_TRUST)),
            (tls(CertificateError::NotValidForName), Some(codes::TLS_NAME)),
            (tls(CertificateError::Expired), Some(codes::TLS_EXPIRED)),
            (io::Error::other("Connection refused"), None),
        ] {
            let error = Error::transient("connect").with_source(io::Error::other(cause));
            assert_eq!(find_code(&error), code, "{error:?}");
            let advised = network_error("connect", error).remedy().is_some();
            assert_eq!(advised, code == Some(codes::TLS_TRUST), "{code:?}");
        }
    }
}

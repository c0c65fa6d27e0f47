//! The certificate of a server that offers TLS.
//!
//! Invariant: the authority's key is gone when this returns; a certificate is good for two days.

use std::path::Path;
use std::process::Command;

use crate::error::{IoContext, Result};
use crate::programs;

/// Whether a server speaks TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tls {
    /// It does not.
    Off,
    /// It does, by a certificate for `localhost`.
    On,
    /// It does, and asks clients for a certificate.
    Mutual,
}

const KEY: [&str; 5] = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"];

/// Makes `server.crt` and `server.key` in `data`, and the authority's certificate at `authority`.
///
/// # Errors
///
/// If `openssl` is missing or fails.
pub fn make(data: &Path, authority: &Path) -> Result<()> {
    let openssl = programs::find("openssl")?;
    let authority_key = authority.with_extension("key");
    let request = |subject: &str, key: &Path, certificate: &Path| {
        let mut command = Command::new(&openssl);
        command.args(["req", "-x509", "-days", "2", "-subj", subject]).args(KEY);
        command.arg("-keyout").arg(key).arg("-out").arg(certificate);
        command
    };
    let mut make_authority = request("/CN=Postrider tests", &authority_key, authority);
    programs::finish("openssl", make_authority.args(["-addext", "keyUsage=critical,keyCertSign"]))?;
    let key = data.join("server.key");
    let certificate = data.join("server.crt");
    let mut make_certificate = request("/CN=localhost", &key, &certificate);
    make_certificate.arg("-CA").arg(authority).arg("-CAkey").arg(&authority_key);
    make_certificate.args(["-addext", "subjectAltName=DNS:localhost,IP:127.0.0.1"]);
    make_certificate.args(["-addext", "basicConstraints=critical,CA:FALSE"]);
    programs::finish("openssl", &mut make_certificate)?;
    std::fs::remove_file(&authority_key).during(|| "remove the authority's key".to_owned())?;
    for file in [key, certificate] {
        programs::give_to_owner(&file)?;
    }
    Ok(())
}

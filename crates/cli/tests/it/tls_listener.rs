//! A server that does a TLS handshake with any adapter, and nothing more.
//!
//! Invariant: a client counts as refusing only after it has been sent the server's certificate.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::panic::resume_unwind;
use std::process::Command;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    DigitallySignedStruct, DistinguishedName, Error, ServerConfig, ServerConnection,
    SignatureScheme,
};

use crate::harness::{DEADLINE, Home, eventually};

/// MySQL's first packet, which offers protocol 4.1, TLS and login plugins.
const MYSQL_GREETING: &[u8] = b"\x4a\0\0\0\x0a8.0.33\0\x01\0\0\0aaaaaaaa\0\
    \x0f\xaa\xff\x02\0\x0f\0\x15\0\0\0\0\0\0\0\0\0\0aaaaaaaaaaaa\0mysql_native_password\0";

/// What a protocol exchanges before TLS starts.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Preamble {
    None,
    Nats,
    Postgres,
    #[cfg_attr(not(feature = "full"), expect(dead_code, reason = "only its test uses it"))]
    MySql,
    /// Also wraps the handshake in packets.
    #[cfg_attr(not(feature = "sqlserver"), expect(dead_code, reason = "only its test uses it"))]
    SqlServer,
}

/// How a handshake ended.
#[derive(Debug, PartialEq)]
pub(crate) enum Handshake {
    Refused,
    Anonymous,
    WithCertificate,
}

/// Makes the authorities `system-ca` and `private-ca`; the certificates `system` and `private` by
/// them for 127.0.0.1; `misnamed` by `private-ca` for another host; and `v1`, of X.509 version 1.
/// The self-signed `own` is marked as a CA's, as by OpenSSL's defaults, and `own-leaf` is not.
pub(crate) fn make_certificates(home: &Home) {
    home.write("openssl.cnf", "[req]\ndistinguished_name = names\n[names]\n");
    let make = |name: &str, more: &str| {
        let arguments = format!(
            "req -x509 -config openssl.cnf -days 2 -subj /CN={name} -nodes -newkey ec -pkeyopt \
             ec_paramgen_curve:prime256v1 -keyout {name}.key -out {name}.pem {more}"
        );
        let mut openssl = Command::new("openssl");
        openssl.args(arguments.split_whitespace()).current_dir(home.path(""));
        openssl.output().expect("openssl").status.success()
    };
    for name in ["system-ca", "private-ca"] {
        assert!(make(name, "-addext basicConstraints=critical,CA:TRUE"));
    }
    for (name, by, host) in [
        ("system", "system-ca", "IP:127.0.0.1"),
        ("private", "private-ca", "IP:127.0.0.1"),
        ("misnamed", "private-ca", "DNS:other.example"),
    ] {
        assert!(make(name, &format!("-CA {by}.pem -CAkey {by}.key -addext subjectAltName={host}")));
    }
    for (name, is_ca) in [("own", "TRUE"), ("own-leaf", "FALSE")] {
        let host = "-addext subjectAltName=IP:127.0.0.1";
        assert!(make(name, &format!("{host} -addext basicConstraints=CA:{is_ca}")));
    }
    // Before 3.2, OpenSSL lacks the option and makes version 1 when there is no extension.
    assert!(make("v1", "-x509v1") || make("v1", ""));
}

pub(crate) struct Listener {
    socket: TcpListener,
    preamble: Preamble,
}

impl Listener {
    pub(crate) fn bind(preamble: Preamble) -> Self {
        let socket = TcpListener::bind("127.0.0.1:0").expect("a free port");
        socket.set_nonblocking(true).expect("set");
        Self { socket, preamble }
    }

    pub(crate) fn port(&self) -> u16 {
        self.socket.local_addr().expect("bound").port()
    }

    /// Returns whether a connection is waiting.
    pub(crate) fn has_caller(&self) -> bool {
        self.socket.accept().is_ok()
    }

    /// Returns the first connection that sends something, and its first byte.
    pub(crate) fn accept(&self) -> (TcpStream, u8) {
        eventually("the client connects", || self.try_accept())
    }

    fn try_accept(&self) -> Option<(TcpStream, u8)> {
        let (mut stream, _) = self.socket.accept().ok()?;
        stream.set_nonblocking(false).expect("set");
        stream.set_read_timeout(Some(DEADLINE)).expect("set");
        match self.preamble {
            Preamble::Nats => stream.write_all(b"INFO {}\r\n").ok()?,
            Preamble::MySql => stream.write_all(MYSQL_GREETING).ok()?,
            _ => {}
        }
        let mut first = [0];
        (stream.peek(&mut first).ok()? == 1).then_some((stream, first[0]))
    }

    /// Offers the certificate `name` to every client while `work` runs.
    #[cfg_attr(not(feature = "full"), expect(dead_code, reason = "only one test uses it"))]
    pub(crate) fn serve<T: Send>(
        &self,
        home: &Home,
        name: &str,
        work: impl FnOnce() -> T + Send,
    ) -> T {
        thread::scope(|scope| {
            let work = scope.spawn(work);
            while !work.is_finished() {
                match self.try_accept() {
                    // The test judges what the client says about the handshake.
                    Some((mut stream, _)) => {
                        drop(self.exchange(&mut stream, &mut start_session(home, name)));
                    }
                    None => thread::sleep(Duration::from_millis(5)),
                }
            }
            work.join().unwrap_or_else(|panic| resume_unwind(panic))
        })
    }

    /// Offers the certificate `name` to the first client.
    pub(crate) fn run_handshake(&self, home: &Home, name: &str) -> Handshake {
        let mut session = start_session(home, name);
        let (mut stream, _) = self.accept();
        let ended = self.exchange(&mut stream, &mut session);
        assert!(session.negotiated_cipher_suite().is_some(), "no TLS was started: {ended:?}");
        match (ended, session.peer_certificates()) {
            (Err(_), _) => Handshake::Refused,
            (Ok(()), None) => Handshake::Anonymous,
            (Ok(()), Some(_)) => Handshake::WithCertificate,
        }
    }

    fn exchange(&self, stream: &mut TcpStream, session: &mut ServerConnection) -> io::Result<()> {
        match self.preamble {
            Preamble::None | Preamble::Nats => {}
            Preamble::Postgres => {
                stream.read_exact(&mut [0; 8])?;
                stream.write_all(b"S")?;
            }
            // The client asks for TLS with the first part of its login.
            Preamble::MySql => stream.read_exact(&mut [0; 36])?,
            Preamble::SqlServer => return exchange_in_packets(stream, session),
        }
        while session.is_handshaking() {
            session.complete_io(stream)?;
        }
        Ok(())
    }
}

fn start_session(home: &Home, name: &str) -> ServerConnection {
    let chain = CertificateDer::from_pem_file(home.path(&format!("{name}.pem")));
    let key = PrivateKeyDer::from_pem_file(home.path(&format!("{name}.key")));
    let config = ServerConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()
        .expect("supported")
        .with_client_cert_verifier(Arc::new(AnyClient))
        .with_single_cert(vec![chain.expect("a certificate")], key.expect("a key"));
    ServerConnection::new(Arc::new(config.expect("a pair"))).expect("valid")
}

fn exchange_in_packets(stream: &mut TcpStream, session: &mut ServerConnection) -> io::Result<()> {
    read_packet(stream)?;
    // The answer to the prelogin has one option: encryption is on.
    write_packet(stream, 0x04, &[1, 0, 6, 0, 1, 0xff, 1])?;
    while session.is_handshaking() {
        session.read_tls(&mut read_packet(stream)?.as_slice())?;
        session.process_new_packets().map_err(io::Error::other)?;
        let mut records = Vec::new();
        if session.write_tls(&mut records)? > 0 {
            write_packet(stream, 0x12, &records)?;
        }
    }
    Ok(())
}

fn read_packet(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut header = [0; 8];
    stream.read_exact(&mut header)?;
    let mut body = vec![0; usize::from(u16::from_be_bytes([header[2], header[3]])) - 8];
    stream.read_exact(&mut body)?;
    Ok(body)
}

fn write_packet(stream: &mut TcpStream, kind: u8, body: &[u8]) -> io::Result<()> {
    let [high, low] = u16::try_from(body.len() + 8).expect("small").to_be_bytes();
    stream.write_all(&[&[kind, 1, high, low, 0, 0, 0, 0], body].concat())
}

/// Asks for a client certificate and takes any or none. rustls's own verifier refuses X.509 v1.
#[derive(Debug)]
struct AnyClient;

impl ClientCertVerifier for AnyClient {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ECDSA_NISTP256_SHA256]
    }
}

//! A token service with TLS that answers as Entra ID, an OAuth server, AWS STS and the credential
//! endpoint of a container.
//!
//! Invariant: the settings and variables from here lead to this service only, never to a cloud.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use jiff::Timestamp;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use crate::error::{Error, IoContext, Result};
use crate::folder::{Folder, Medium};
use crate::{certificate, programs};

/// The claims `sub` and `oid` of every token, and the client's id.
pub const SUBJECT: &str = "relay";
/// The client's secret, also as its web identity at STS.
pub const CLIENT_SECRET: &str = "cl1ent-s3cret";
/// The reason in every refusal.
pub const REFUSAL: &str = "this client is disabled";

/// What the service answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// A token, to a client that has the secret.
    Issue,
    /// The status 503.
    Outage,
    /// A refusal with [`REFUSAL`].
    Refuse,
}

type Hook = Arc<dyn Fn(&str) + Send + Sync>;

struct State {
    lifetime: Duration,
    mode: Mode,
    hook: Option<Hook>,
    issued: Vec<(String, Timestamp)>,
    requests: Vec<String>,
}

/// The service. It ends with this value. Its tokens are JWTs without a signature.
pub struct TokenService {
    address: SocketAddr,
    state: Arc<Mutex<State>>,
    folder: Folder,
    /// The listener runs while this exists.
    running: Option<Arc<()>>,
}

impl TokenService {
    /// Starts a service whose tokens are valid for `lifetime`, in whole seconds.
    ///
    /// # Errors
    ///
    /// If `openssl` is missing, or no port is free.
    pub fn start(lifetime: Duration) -> Result<Self> {
        let starting = || "start the token service".to_owned();
        let folder = Folder::create("tokens", Medium::Memory)?;
        certificate::make(folder.path(), &folder.path().join("authority.crt"))?;
        std::fs::write(folder.path().join("identity"), CLIENT_SECRET).during(starting)?;
        let tls = load_tls(folder.path());
        let tls = Arc::new(tls.map_err(|cause| Error::failed(starting(), cause.to_string()))?);
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).during(starting)?;
        let address = listener.local_addr().during(starting)?;
        let mode = Mode::Issue;
        let state = State { lifetime, mode, hook: None, issued: Vec::new(), requests: Vec::new() };
        let state = Arc::new(Mutex::new(state));
        let running = Arc::new(());
        let alive = Arc::downgrade(&running);
        let shared = Arc::clone(&state);
        thread::spawn(move || {
            for stream in listener.incoming().flatten().take_while(|_| alive.strong_count() > 0) {
                let state = Arc::clone(&shared);
                let tls = Arc::clone(&tls);
                thread::spawn(move || serve(stream, tls, &state));
            }
        });
        Ok(Self { address, state, folder, running: Some(running) })
    }

    /// Returns its address. Below `/body`, it takes a client's secret in the body only.
    pub fn url(&self) -> String {
        format!("https://{}", self.address)
    }

    /// Returns the file of the authority that issued its certificate.
    pub fn ca_file(&self) -> PathBuf {
        self.folder.path().join("authority.crt")
    }

    /// Returns the lines of TOML for a login by Entra ID.
    pub fn entra_settings(&self) -> String {
        let identity = Self::entra_identity();
        format!("{identity}authority = '{}'\ntoken_ca_file = {:?}\n", self.url(), self.ca_file())
    }

    /// Returns those lines without the service's address, which [`Self::entra_env`] then gives.
    pub fn entra_identity() -> String {
        format!(
            "auth = 'entra'\ncredential = 'client-secret'\ntenant_id = 'tenant'\n\
             client_id = '{SUBJECT}'\nclient_secret = '{CLIENT_SECRET}'\n"
        )
    }

    /// Returns the variables that make this service a process's Entra ID.
    pub fn entra_env(&self) -> Vec<(&'static str, String)> {
        vec![
            ("AZURE_AUTHORITY_HOST", self.url()),
            ("SSL_CERT_FILE", self.ca_file().display().to_string()),
            ("COSMOS_DISABLE_IMDS", "1".to_owned()),
        ]
    }

    /// Returns the lines of TOML for a login by OAuth.
    pub fn oauth_settings(&self) -> String {
        format!(
            "auth = 'oauth'\ntoken_url = '{}/token'\nclient_id = '{SUBJECT}'\n\
             client_secret = '{CLIENT_SECRET}'\ntoken_ca_file = {:?}\n",
            self.url(),
            self.ca_file()
        )
    }

    /// Returns the lines of TOML for a login by AWS IAM. The process needs [`Self::aws_env`].
    pub fn aws_settings(&self) -> String {
        format!("auth = 'aws-iam'\nregion = 'eu-west-1'\ntoken_ca_file = {:?}\n", self.ca_file())
    }

    /// Returns the variables for a web identity at this STS. Without `AWS_ROLE_ARN`, a process
    /// that has only these variables asks this service as its container's endpoint.
    pub fn aws_env(&self) -> Vec<(&'static str, String)> {
        let file = |name| self.folder.path().join(name).display().to_string();
        vec![
            ("AWS_EC2_METADATA_DISABLED", "true".to_owned()),
            // These three hide the credentials of whoever runs the test.
            ("AWS_ACCESS_KEY_ID", String::new()),
            ("AWS_CONFIG_FILE", file("none")),
            ("AWS_SHARED_CREDENTIALS_FILE", file("none")),
            ("AWS_ENDPOINT_URL_STS", self.url()),
            ("AWS_ROLE_ARN", format!("arn:aws:iam::123456789012:role/{SUBJECT}")),
            ("AWS_WEB_IDENTITY_TOKEN_FILE", file("identity")),
            ("AWS_CONTAINER_CREDENTIALS_FULL_URI", self.url() + "/container"),
            ("AWS_CONTAINER_AUTHORIZATION_TOKEN", CLIENT_SECRET.to_owned()),
        ]
    }

    /// Changes the answer to later requests.
    pub fn set_mode(&self, mode: Mode) {
        lock(&self.state).mode = mode;
    }

    /// Calls `hook` with each new token, before the client gets it.
    pub fn on_issue(&self, hook: impl Fn(&str) + Send + Sync + 'static) {
        lock(&self.state).hook = Some(Arc::new(hook));
    }

    /// Issues a token without a request.
    pub fn issue(&self) -> String {
        issue(&self.state).0
    }

    /// Returns all tokens so far.
    pub fn issued(&self) -> Vec<String> {
        lock(&self.state).issued.iter().map(|(token, _)| token.clone()).collect()
    }

    /// Returns how many requests have come.
    pub fn requests(&self) -> usize {
        lock(&self.state).requests.len()
    }

    /// Returns the head and the body of the last request.
    pub fn last_request(&self) -> String {
        lock(&self.state).requests.last().cloned().unwrap_or_default()
    }

    /// Returns whether `password` contains a token that has not expired.
    pub fn is_valid(&self, password: &str) -> bool {
        let now = Timestamp::now();
        lock(&self.state).issued.iter().any(|(token, end)| now < *end && password.contains(token))
    }
}

impl Drop for TokenService {
    fn drop(&mut self) {
        drop(self.running.take());
        // Wakes the listener.
        let _ = TcpStream::connect(self.address);
    }
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

fn load_tls(folder: &Path) -> std::result::Result<ServerConfig, Box<dyn std::error::Error>> {
    let chain = vec![CertificateDer::from_pem_file(folder.join("server.crt"))?];
    let key = PrivateKeyDer::from_pem_file(folder.join("server.key"))?;
    let builder = ServerConfig::builder_with_provider(Arc::new(default_provider()));
    Ok(builder
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(chain, key)?)
}

fn issue(state: &Mutex<State>) -> (String, Timestamp) {
    let mut state = lock(state);
    // Rounded up, so that a token lives at least as long as the answer says.
    let seconds = (Timestamp::now() + state.lifetime).as_second() + 1;
    let end = Timestamp::from_second(seconds).expect("a time of this century");
    let id = programs::random();
    let claims = format!(r#"{{"sub":"{SUBJECT}","oid":"{SUBJECT}","exp":{seconds},"jti":"{id}"}}"#);
    let token = [r#"{"alg":"none"}"#, &claims, ""].map(|part| URL_SAFE_NO_PAD.encode(part));
    let token = token.join(".");
    state.issued.push((token.clone(), end));
    let hook = state.hook.clone();
    drop(state);
    if let Some(hook) = hook {
        hook(&token);
    }
    (token, end)
}

fn serve(stream: TcpStream, tls: Arc<ServerConfig>, state: &Mutex<State>) -> io::Result<()> {
    let connection = ServerConnection::new(tls).map_err(io::Error::other)?;
    let mut stream = StreamOwned::new(connection, stream);
    let (head, body) = read_request(&mut BufReader::new(&mut stream))?;
    let (status, body) = answer(&(head + &*String::from_utf8_lossy(&body)), state);
    let head = format!("HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length");
    stream.write_all(format!("{head}: {}\r\n\r\n{body}", body.len()).as_bytes())?;
    stream.conn.send_close_notify();
    stream.flush()
}

/// Reads the head and the body of an HTTP request whose header names are in lower case.
///
/// # Errors
///
/// If the stream fails, or ends within the head.
pub fn read_request(stream: &mut impl BufRead) -> io::Result<(String, Vec<u8>)> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if stream.read_line(&mut head)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = Vec::new();
    stream.take(length.unwrap_or(0)).read_to_end(&mut body)?;
    Ok((head, body))
}

fn answer(request: &str, state: &Mutex<State>) -> (u16, String) {
    lock(state).requests.push(request.to_owned());
    let State { mode, lifetime, .. } = *lock(state);
    let basic = format!("Basic {}", STANDARD.encode(format!("{SUBJECT}:{CLIENT_SECRET}")));
    let has_basic = request.contains(&basic) && !request.starts_with("POST /body");
    let is_refused = mode == Mode::Refuse || !(has_basic || request.contains(CLIENT_SECRET));
    let is_sts = request.contains("Action=AssumeRoleWithWebIdentity");
    let is_container = request.starts_with("GET /container");
    if mode == Mode::Outage {
        return (503, "<html>down</html>".to_owned());
    } else if is_refused && is_sts {
        let error = format!("<Code>AccessDenied</Code><Message>{REFUSAL}</Message>");
        return (403, format!("<ErrorResponse><Error>{error}</Error></ErrorResponse>"));
    } else if is_refused {
        // The line break is as Entra ID's, and Microsoft's library cannot parse it.
        let reason = format!(r"AADSTS7000112: {REFUSAL}\r\nTrace ID: 1");
        return (401, format!(r#"{{"error":"invalid_client","error_description":"{reason}"}}"#));
    }
    let (token, end) = issue(state);
    let body = if is_sts {
        format!(
            "<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>\
             <AccessKeyId>AKID</AccessKeyId><SecretAccessKey>{CLIENT_SECRET}</SecretAccessKey>\
             <SessionToken>{token}</SessionToken><Expiration>{end}</Expiration></Credentials>\
             </AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>"
        )
    } else if is_container {
        let keys = format!(r#""AccessKeyId":"AKID","SecretAccessKey":"{CLIENT_SECRET}""#);
        format!(r#"{{{keys},"Token":"{token}","Expiration":"{end}"}}"#)
    } else {
        let seconds = lifetime.as_secs();
        format!(r#"{{"token_type":"Bearer","access_token":"{token}","expires_in":{seconds}}}"#)
    };
    (200, body)
}

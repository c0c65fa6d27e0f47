//! Reloads `file:` secrets and certificate files that are replaced while the process runs. A login
//! is what an adapter builds from them in order to connect. Open connections keep the login that
//! they were made with.
//!
//! Invariant: a new login must pass the same checks as the first login and name the same server.
//! Otherwise the last good login stays in use.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use postrider_core::{Error, Notice, Result, Secret};
use postrider_settings::reload_secret;

use crate::config::TlsConfig;

/// How often [`Reloading::get_recent`] reads the files.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A login: what an adapter builds from secrets and certificate files in order to connect.
pub trait Reload: Sized {
    /// The settings that the login is built from.
    type Config;
    /// The adapter's name in the log.
    const ADAPTER: &'static str;

    /// Returns the secrets that may be replaced.
    fn list_secrets(config: &mut Self::Config) -> Vec<&mut Secret>;

    /// Checks the settings and builds the login, without connecting.
    ///
    /// # Errors
    /// If a secret or a certificate cannot be used.
    fn build(config: &Self::Config) -> Result<Self>;

    /// Returns whether both logins lead to the same server and database. A reloaded secret may be a
    /// whole URL, and must not change the server, because old and new connections are used side by
    /// side.
    fn has_same_address(&self, other: &Self) -> bool;
}

/// Holds what an adapter builds from secrets and certificate files in order to connect (its login),
/// and builds it again when one of those files has changed.
pub struct Reloading<T: Reload> {
    certificates: Vec<PathBuf>,
    /// Boxed, because settings are large.
    state: Box<Mutex<State<T>>>,
}

struct State<T: Reload> {
    config: T::Config,
    login: Arc<T>,
    certificates_hash: u64,
    checked_at: Instant,
    /// A file has changed since `login` was built.
    is_stale: bool,
    /// Why the last reload failed, if it did. The same problem is not logged twice in a row.
    problem: Option<Notice>,
}

impl<T: Reload> Reloading<T> {
    /// Builds the first login from `config`. `tls` names the certificate files whose changes cause
    /// a reload.
    ///
    /// # Errors
    /// The errors of [`Reload::build`].
    pub fn new(config: T::Config, tls: &TlsConfig) -> Result<Self> {
        let files = [&tls.ca_file, &tls.client_certificate_file, &tls.client_key_file];
        let certificates: Vec<PathBuf> = files.into_iter().flatten().cloned().collect();
        let state = State {
            // The files are hashed before the build, so that a change during the build causes a
            // reload later.
            certificates_hash: hash_files(&certificates),
            login: Arc::new(T::build(&config)?),
            config,
            checked_at: Instant::now(),
            is_stale: false,
            problem: None,
        };
        Ok(Self { certificates, state: Box::new(Mutex::new(state)) })
    }

    /// Reads the files and returns the login for a new connection. The result is the same `Arc`
    /// until a file changes.
    pub fn get(&self) -> Arc<T> {
        self.get_within(Duration::ZERO)
    }

    /// Like [`get`](Self::get), but reads the files at most once a second, so it is cheap enough to
    /// call for each request.
    pub fn get_recent(&self) -> Arc<T> {
        self.get_within(CHECK_INTERVAL)
    }

    fn get_within(&self, max_age: Duration) -> Arc<T> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if state.checked_at.elapsed() >= max_age {
            let problem = state.reload(&self.certificates).err().map(|error| error.to_notice());
            if let Some(error) = &problem
                && problem != state.problem
            {
                tracing::warn!(
                    event = "secret_reload_failed",
                    adapter = T::ADAPTER,
                    error = &**error,
                    code = error.code_id(),
                    "cannot reload a secret or certificate; keeping the previous one"
                );
            }
            state.problem = problem;
            state.checked_at = Instant::now();
        }
        Arc::clone(&state.login)
    }
}

impl<T: Reload> State<T> {
    fn reload(&mut self, certificates: &[PathBuf]) -> Result<()> {
        let hash = hash_files(certificates);
        self.is_stale |= hash != self.certificates_hash;
        self.certificates_hash = hash;
        // A secret whose file was removed must not block the rotation of the others.
        let mut result = Ok(());
        for secret in T::list_secrets(&mut self.config) {
            match reload_secret(secret) {
                Ok(has_changed) => self.is_stale |= has_changed,
                Err(error) => result = Err(error),
            }
        }
        if self.is_stale {
            let login = T::build(&self.config)?;
            if !login.has_same_address(&self.login) {
                return Err(Error::permanent("the server's address has changed")
                    .with_remedy("restart the process to use the new address"));
            }
            self.login = Arc::new(login);
            self.is_stale = false;
            tracing::info!(
                event = "secrets_reloaded",
                adapter = T::ADAPTER,
                "reloaded secrets and certificates"
            );
        }
        result
    }
}

/// Hashes the files' contents, because a replaced file may keep its modification time and size.
/// Skips pipes, which can be read only once.
fn hash_files(files: &[PathBuf]) -> u64 {
    let mut hasher = DefaultHasher::new();
    for file in files.iter().filter(|file| file.is_file()) {
        std::fs::read(file).ok().hash(&mut hasher);
    }
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Built from `password@host`.
    struct Login {
        password: String,
        host: String,
    }

    impl Reload for Login {
        type Config = Secret;
        const ADAPTER: &'static str = "test";

        fn list_secrets(url: &mut Secret) -> Vec<&mut Secret> {
            vec![url]
        }

        fn build(url: &Secret) -> Result<Self> {
            let parts = url.expose().split_once('@');
            let (password, host) = parts.ok_or_else(|| Error::permanent("no host"))?;
            Ok(Self { password: password.into(), host: host.into() })
        }

        fn has_same_address(&self, other: &Self) -> bool {
            self.host == other.host
        }
    }

    #[test]
    fn a_rotated_secret_is_used_unless_it_is_broken_or_leads_elsewhere() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("url");
        let url = Secret::new("1@a").with_file(&file);
        let login = Reloading::<Login>::new(url, &TlsConfig::new()).unwrap();
        for (text, password) in [("2@a\n", "2"), ("", "2"), ("3", "2"), ("4@b", "2"), ("5@a", "5")]
        {
            std::fs::write(&file, text).unwrap();
            assert_eq!(login.get().password, password, "{text}");
        }
    }

    #[test]
    fn a_rotated_certificate_is_loaded_once_even_if_a_secret_file_is_missing() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("ca.pem");
        std::fs::write(&file, "old").unwrap();
        let tls = TlsConfig { ca_file: Some(file.clone()), ..TlsConfig::new() };
        let url = Secret::new("1@a").with_file(&folder.path().join("missing"));
        let login = Reloading::<Login>::new(url, &tls).unwrap();
        let first = login.get();
        std::fs::write(&file, "new").unwrap();
        assert!(Arc::ptr_eq(&first, &login.get_within(Duration::MAX)));
        let second = login.get();
        assert!(!Arc::ptr_eq(&first, &second));
        assert!(Arc::ptr_eq(&second, &login.get()));
    }
}

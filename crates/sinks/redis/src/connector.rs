//! Opens connections with a password or a token, and renews the token on those that are open.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};

use postrider_core::{Error, Result};
use postrider_transport::{AccessToken, AuthMethod, Credential, Reloading};
use redis::aio::MultiplexedConnection;
use redis::cluster::NodeAddress;
use tokio::time::{Instant, timeout, timeout_at};

use crate::append::AppendScript;
use crate::codes;
use crate::config::RedisConfig;
use crate::connect::Connection;
use crate::error::{connect_timeout_error, redis_error};
use crate::inspect::MAX_NODES;
use crate::login::Login;
use crate::replicas::Replicas;

/// The login that all of a sink's connections share.
pub(crate) struct Connector {
    login: Reloading<Login>,
    credential: Option<Credential>,
    method: AuthMethod,
    /// The address in `url`, and then those in `servers`.
    pub(crate) seeds: Vec<NodeAddress>,
    /// Each server's replicas. `None` without `wait_for_replicas`.
    replicas: Option<Mutex<HashMap<NodeAddress, Replicas>>>,
}

impl Connector {
    pub(crate) fn new(config: &RedisConfig) -> Result<Self> {
        let login = Reloading::<Login>::new(config.clone(), &config.tls)?;
        let first = login.get_recent();
        let credential = Credential::new(&config.login, first.audience())?;
        let seeds = first.seeds.clone();
        let replicas = config.wait_for_replicas.then(Mutex::default);
        Ok(Self { login, credential, method: config.login.auth, seeds, replicas })
    }

    fn find_replicas(&self, address: &NodeAddress) -> Option<Replicas> {
        let mut all = self.replicas.as_ref()?.lock().unwrap_or_else(PoisonError::into_inner);
        if all.len() > MAX_NODES {
            all.clear();
        }
        let create = || Replicas::new(&self.login.get_recent().config);
        Some(all.entry(address.clone()).or_insert_with(create).clone())
    }

    /// Opens a connection that is ready for events.
    pub(crate) async fn open_server(
        &self,
        address: &NodeAddress,
        append: &AppendScript,
    ) -> Result<Connection> {
        let login = self.login.get();
        let deadline = Instant::now() + login.config.connect_timeout;
        let open = |settings| {
            let login = &login;
            let opening = async move {
                let connection = Connection::connect(login, address, &settings).await?;
                connection.prepare(append, self.find_replicas(address)).await
            };
            async move { timeout_at(deadline, opening).await.map_err(|_| connect_timeout_error())? }
        };
        let settings = login.settings().clone();
        let Some(credential) = &self.credential else { return open(settings).await };
        let token = timeout_at(deadline, credential.token()).await.map_err(|_| {
            Error::transient("connect to Redis: no token arrived within connect_timeout")
                .with_code(codes::TOKEN_UNAVAILABLE)
        })??;
        let identity = if self.method == AuthMethod::Entra { token.object_id() } else { None };
        let user = settings.username().or(identity.as_deref()).unwrap_or("default").to_owned();
        match open(settings.set_username(&user).set_password(token.secret().expose())).await {
            Ok(mut connection) => {
                let renewal = renew_login(connection.handle(), credential.clone(), user, token);
                connection.attach(renewal);
                Ok(connection)
            }
            Err(error) if error.code_id() == Some(codes::NET_LOGIN.id) => {
                credential.reject(&token);
                Err(Error::transient(format!("Redis refuses the token for the user {user:?}"))
                    .with_remedy("check `user`, and give this identity access to the server")
                    .with_source(error))
            }
            Err(error) => Err(error),
        }
    }

    /// Opens a connection to a Sentinel, which never gets the primary's login.
    pub(crate) async fn open_sentinel(&self, address: &NodeAddress) -> Result<Connection> {
        let login = self.login.get();
        let settings = login.sentinel_settings();
        let opening = Connection::connect(&login, address, &settings);
        timeout(login.config.connect_timeout, opening).await.map_err(|_| connect_timeout_error())?
    }
}

/// Sends each new token: managed services close a connection whose token has expired.
async fn renew_login(
    mut connection: MultiplexedConnection,
    credential: Credential,
    user: String,
    mut token: AccessToken,
) {
    loop {
        token = credential.next_token(&token).await;
        let mut auth = redis::cmd("AUTH");
        match auth.arg(&user).arg(token.secret().expose()).exec_async(&mut connection).await {
            Ok(()) => {}
            Err(error) if error.code().is_none() => return,
            Err(error) => {
                let error = redis_error("renew the login", &error);
                tracing::warn!(
                    event = "redis_token_refused",
                    error = error.chain(),
                    code = error.code_id(),
                    "Redis refuses the new token; the connection keeps its previous login"
                );
            }
        }
    }
}

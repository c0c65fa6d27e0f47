//! PgBouncer in transaction mode in front of a PostgreSQL server.
//!
//! Invariant: PgBouncer listens only on 127.0.0.1. It accepts every client, and connects it to the
//! server as the superuser.

use std::fs;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

use crate::address::Address;
use crate::error::{Error, IoContext, Result};
use crate::folder::Medium;
use crate::process::Process;
use crate::{ports, programs};

const PATIENCE: Duration = Duration::from_secs(20);
const PORT_TRIES: usize = 20;

/// A running PgBouncer. It ends with this value.
///
/// ```no_run
/// # use postrider_servers::{pgbouncer::PgBouncer, postgres};
/// # fn main() -> postrider_servers::Result<()> {
/// let database = postgres::shared(postgres::Version::V15)?;
/// let bouncer = PgBouncer::start(&database.url(), &[])?;
/// let _connect_to = bouncer.url(database.name());
/// # Ok(())
/// # }
/// ```
pub struct PgBouncer {
    port: u16,
    process: Process,
}

impl PgBouncer {
    /// Starts one in front of the server of `upstream`, a superuser's URL. `settings` are more
    /// lines for the section `[pgbouncer]`.
    ///
    /// # Errors
    ///
    /// If the program is missing or does not start; the text has its log.
    pub fn start(upstream: &str, settings: &[&str]) -> Result<Self> {
        let program = find_program()?;
        let upstream = Address::parse(upstream)?;
        for _ in 0..PORT_TRIES {
            let port = ports::reserve_port()?;
            let mut process = Process::create("pgbouncer", Medium::Memory)?;
            let file = process.folder().join("pgbouncer.ini");
            fs::write(&file, format_config(&upstream, port, settings))
                .during(|| "write pgbouncer.ini".to_owned())?;
            programs::give_to_owner(&file)?;
            process.spawn(programs::as_owner(&program).arg(&file))?;
            let line = format!("listening on 127.0.0.1:{port}");
            match process.wait_until_ready(PATIENCE, &line, (Ipv4Addr::LOCALHOST, port).into()) {
                Err(Error::Failed { output, .. }) if output.contains("in use") => {}
                listens => return listens.map(|()| Self { port, process }),
            }
        }
        Err(Error::failed("starting pgbouncer", "others took every port that was tried"))
    }

    /// The address of a database through it.
    pub fn url(&self, database: &str) -> String {
        format!("postgres://postgres@127.0.0.1:{}/{database}", self.port)
    }

    /// Its port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// What it has logged.
    pub fn log(&self) -> String {
        self.process.log()
    }
}

/// Where the program is.
///
/// # Errors
///
/// If it is not installed; the text says how to install it.
pub fn find_program() -> Result<PathBuf> {
    programs::find("pgbouncer")
}

fn format_config(upstream: &Address, port: u16, settings: &[&str]) -> String {
    let Address { user, host, port: behind, .. } = upstream;
    let password =
        upstream.password.as_ref().map(|word| format!(" password={word}")).unwrap_or_default();
    // The one start-up parameter that drivers send and that it refuses by default.
    format!(
        "[databases]\n* = host={host} port={behind} user={user}{password}\n[pgbouncer]\n\
         listen_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\nauth_type = any\n\
         pool_mode = transaction\ndefault_pool_size = 5\nmax_client_conn = 200\n\
         ignore_startup_parameters = extra_float_digits\n{}\n",
        settings.join("\n")
    )
}

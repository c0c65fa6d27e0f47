//! `demo --database`: the demo's own schema or database on a user's server.
//!
//! Invariant: every object that the demo creates on the server carries the demo's random name, and
//! only objects with that name are removed.

use anyhow::{Context, Result, bail, ensure};
use postrider_adapter::{DEMO_PREFIX, Finding, run_bounded};
use postrider_core::{SchemaOnOpen, Secret, codes};
use postrider_host::config::{self as configuration, Config, Requirement};
use postrider_host::error::{NotReady, Usage, find_code};
use postrider_kinds::KINDS;
use postrider_sample_contacts::Server;
use toml::Table;

use crate::args::DemoArgs;

/// The name of the Cosmos DB container, and the topic of all events.
pub(super) const CONTACTS: &str = "contacts";

/// A schema or database that lasts as long as the demo.
pub(super) struct Scratch {
    pub(super) server: Server,
    pub(super) url: Secret,
    pub(super) name: String,
    /// The `[source]` section of the relay's configuration.
    pub(super) source: Table,
    config: Config,
}

/// Recognises the kind of server by the form of its URL.
fn find_server(url: &str) -> Result<Server, Usage> {
    let url = url.to_ascii_lowercase();
    let scheme = url.trim_start_matches("jdbc:").split([':', '+']).next().unwrap_or_default();
    let has_key = |separator, keys: &[&str]| {
        let mut found = url.split(separator).filter_map(|part| Some(part.split_once('=')?.0));
        found.any(|key| keys.contains(&key.trim()))
    };
    Ok(match scheme {
        "postgres" | "postgresql" => Server::Postgres,
        "mysql" | "mariadb" => Server::MySql,
        "sqlserver" | "mssql" => Server::SqlServer,
        _ if has_key(';', &["accountendpoint"]) => Server::Cosmos,
        _ if has_key(';', &["server", "data source", "address"]) => Server::SqlServer,
        _ if has_key(' ', &["host", "dbname"]) => Server::Postgres,
        _ => {
            let text = "--database: use postgres://…, mysql://…, \"Server=…;Database=…\" for SQL \
                        Server, or \"AccountEndpoint=…;AccountKey=…\" for Cosmos DB";
            return Err(Usage(text.to_owned()));
        }
    })
}

/// Returns the name given to `--remove`, or a new one.
fn choose_name(removed: Option<&str>) -> Result<String, Usage> {
    let Some(name) = removed else {
        return Ok(format!("{DEMO_PREFIX}{}", &uuid::Uuid::new_v4().simple().to_string()[..8]));
    };
    match name.strip_prefix(DEMO_PREFIX) {
        Some(id) if id.len() == 8 && id.bytes().all(|digit| digit.is_ascii_hexdigit()) => {
            Ok(name.to_owned())
        }
        _ => Err(Usage(format!(
            "--remove: give the name that the demo has printed, such as {DEMO_PREFIX}0123abcd"
        ))),
    }
}

impl Scratch {
    /// Chooses the name and the settings, without connecting. Call it before any thread starts,
    /// because it may restart the process.
    ///
    /// # Errors
    /// When the URL is wrong, or this build lacks its kind of source.
    pub(super) fn plan(url: &str, args: &DemoArgs) -> Result<Self> {
        let server = find_server(url)?;
        let name = choose_name(args.remove.as_deref())?;
        if args.wal && server != Server::Postgres {
            bail!(Usage("--wal needs a PostgreSQL database".to_owned()));
        }
        let (kind, named): (_, &[_]) = match server {
            Server::Postgres if args.wal => ("postgres-wal", &["schema", "slot", "publication"]),
            Server::Postgres => ("postgres-feed", &["schema"]),
            Server::MySql => ("mysql", &["database"]),
            Server::SqlServer => ("sqlserver", &["schema"]),
            Server::Cosmos => ("cosmos", &["database"]),
        };
        let mut keys = vec![("kind", kind), ("url", url)];
        keys.extend(named.iter().map(|key| (*key, name.as_str())));
        if server == Server::Cosmos {
            keys.extend([("container", CONTACTS), ("topic", CONTACTS)]);
        }
        let mut source =
            Table::from_iter(keys.iter().map(|&(key, text)| (key.into(), text.into())));
        if args.readers && server != Server::Cosmos {
            // With one partition, each reader of `--readers` has a single cursor.
            source.insert("partitions".to_owned(), 1.into());
        }
        let text = format!("[source]\n{source}");
        let config = configuration::from_text(KINDS, &text, "demo", Requirement::Source);
        let config = config.map_err(|problems| {
            let texts = Vec::from_iter(problems.list().iter().map(|one| &*one.text));
            Usage(format!("--database: {}", texts.join("; ")))
        })?;
        config.source.adapter.prepare_process(Some(&source))?;
        Ok(Self { server, url: Secret::new(url), name, source, config })
    }

    /// Returns the kind and the name, such as `schema pr_demo_0123abcd`.
    pub(super) fn describe(&self) -> String {
        let is_schema = matches!(self.server, Server::Postgres | Server::SqlServer);
        format!("{} {}", if is_schema { "schema" } else { "database" }, self.name)
    }

    pub(super) fn name_server(&self) -> &'static str {
        match self.server {
            Server::Postgres => "PostgreSQL",
            Server::MySql => "MySQL",
            Server::SqlServer => "SQL Server",
            Server::Cosmos => "Cosmos DB",
        }
    }

    /// Returns the console's first note.
    pub(super) fn describe_origin(&self) -> String {
        format!("The events come from {}.", self.name_server())
    }

    /// Returns the command that removes the schema or database. The command leaves out the URL,
    /// which may hold a password.
    fn format_removal(&self) -> String {
        format!("postrider demo --database URL --remove {}", self.name)
    }

    /// Returns a sentence that says how to clean up if the demo is killed.
    pub(super) fn explain_removal(&self) -> String {
        format!("If the demo is killed before it cleans up, run: {}", self.format_removal())
    }

    /// Returns whether the schema or database has an outbox.
    async fn is_found(&self) -> Result<bool> {
        let Err(error) = postrider_host::open(&self.config).await else { return Ok(true) };
        match find_code(&error) {
            Some(code) if code == codes::SOURCE_SCHEMA => Ok(false),
            // Cosmos DB's error for a missing database has no code, unlike its error for a failed
            // login.
            None if self.server == Server::Cosmos => Ok(false),
            _ => Err(error),
        }
    }

    /// Checks that the schema or database that `--remove` names has an outbox. If it has none, the
    /// URL may name the wrong database.
    ///
    /// # Errors
    /// When there is no outbox. A demo may have been killed before it created its outbox, so
    /// anything else with the demo's name is removed before the error is returned.
    pub(super) async fn require_found(&self) -> Result<()> {
        if !self.is_found().await? {
            self.remove().await?;
            bail!("{} was not found; is this the URL that the demo had?", self.describe());
        }
        Ok(())
    }

    /// Checks that the server answers, and that creating the outbox harms nothing there.
    ///
    /// # Errors
    /// When a check fails, or the name is taken. Nothing has been created at that point.
    pub(super) async fn check(&self) -> Result<()> {
        ensure!(!self.is_found().await?, "{} exists already; try again", self.describe());
        let source = &self.config.source;
        match run_bounded(source.adapter.find_probe_harm(&source.section)).await? {
            Some(Finding { found, remedy }) => bail!("{found}; {remedy}"),
            None => Ok(()),
        }
    }

    /// Creates the outbox, except on Cosmos DB, where the contacts service creates the containers.
    ///
    /// # Errors
    /// When the server refuses.
    pub(super) async fn create(&self) -> Result<()> {
        if self.server != Server::Cosmos {
            let opened = postrider_host::open_unchecked(&self.config, SchemaOnOpen::Migrate).await;
            opened.with_context(|| {
                NotReady(format!("create {}; use a login that may do so", self.describe()))
            })?;
        }
        Ok(())
    }

    /// Removes whatever exists of the schema or database.
    ///
    /// # Errors
    /// When the server refuses, or does not answer.
    pub(super) async fn remove(&self) -> Result<()> {
        let source = &self.config.source;
        let removed = run_bounded(source.adapter.remove_probe(&source.section, &self.name)).await;
        removed.with_context(|| {
            format!("remove {}; to try again, run {}", self.describe(), self.format_removal())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_is_recognised_by_its_url_and_not_by_its_password() {
        for (url, server) in [
            ("postgresql://a:server=b@db/shop", Server::Postgres),
            ("host=db user=a", Server::Postgres),
            ("jdbc:mariadb://db/shop", Server::MySql),
            ("mssql+pyodbc://a:b@db/shop", Server::SqlServer),
            ("Password=mysql:x; Data Source=db,1433", Server::SqlServer),
            ("AccountEndpoint=https://a.example/;AccountKey=a==", Server::Cosmos),
        ] {
            assert_eq!(find_server(url).ok(), Some(server), "{url}");
        }
        assert!(find_server("shop.db").is_err());
    }

    #[test]
    fn only_a_demos_name_can_be_removed() {
        let name = choose_name(None).expect("a new name");
        assert_eq!(choose_name(Some(&name)).ok(), Some(name));
        for other in ["public", "postrider", "pr_demo_", "pr_demo_orders_1", "pr_probe_0123abcd"] {
            assert!(choose_name(Some(other)).is_err(), "{other}");
        }
    }
}

//! `demo`: a service, a relay and a receiver in one process, on SQLite or on a user's database.
//!
//! Invariant: at shutdown the relay drains while its receiver still listens. Before the process
//! exits, it removes its temporary folder and whatever it has created in a user's database.

mod database;
mod faults;
mod readers;
#[cfg_attr(not(feature = "demo"), path = "demo/no_servicebus.rs")]
mod servicebus;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use database::Scratch;
use faults::Relays;
use futures_util::FutureExt;
use postrider_adapter::text::escape;
use postrider_console::{Demo, admin};
use postrider_core::Secret;
use postrider_host::config::{self as configuration, Config};
use postrider_host::{Route, RouteOptions};
use postrider_kinds::KINDS;
use postrider_sample_contacts as contacts;
use postrider_telemetry::logging;
use rand::TryRng;
use rand::rngs::SysRng;
use servicebus::Bus;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::prepare::run_future;
use crate::args::DemoArgs;
use crate::output::{Output, TextStyle, print_note};
use crate::report::report_error;
use crate::signals;

/// The service's default address, if the port is free.
const DEFAULT_ADDRESS: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 8080);

/// Runs the demonstration until a signal.
///
/// # Errors
/// When the address is taken, or the folder or the database can't be made or removed.
pub(super) fn run(args: &DemoArgs, output: Output) -> Result<()> {
    // An empty `POSTRIDER_DEMO_DATABASE` counts as unset, unless a flag needs the database.
    let url =
        args.database.as_deref().filter(|url| !url.is_empty() || args.wal || args.remove.is_some());
    let scratch = url.map(|url| Scratch::plan(url, args)).transpose()?;
    let mut log = logging::quiet_config();
    // Hide the advice on server settings. It is meant for production, and would scroll the demo's
    // addresses off the screen.
    log.level += ",postrider_host::start=error";
    let tracing = logging::start(&log, None)?;
    let result = match &scratch {
        Some(scratch) if args.remove.is_some() => {
            run_future(scratch.require_found()).and_then(|()| remove(scratch, output))
        }
        Some(scratch) => run_future(scratch.check()).and_then(|()| {
            print_note(&format!("Creating {}. {}", scratch.describe(), scratch.explain_removal()));
            let shown = run_in_folder(args, Some(scratch), output);
            match (shown, remove(scratch, output)) {
                (Err(first), Err(second)) => {
                    report_error(&second);
                    Err(first)
                }
                (shown, removed) => shown.and(removed),
            }
        }),
        None => run_in_folder(args, None, output),
    };
    tracing.finish();
    result
}

/// Removes the demo's schema or database. Call it after the demo's runtime has shut down, because
/// that runtime's connections could hold locks or the replication slot.
fn remove(scratch: &Scratch, output: Output) -> Result<()> {
    run_future(scratch.remove())?;
    let text = format!("Nothing is left of {}.", scratch.describe());
    // A failed write is ignored, because the terminal may have been closed.
    let _ = output.print_result(&serde_json::json!({ "removed": scratch.name }), &text);
    Ok(())
}

fn run_in_folder(args: &DemoArgs, scratch: Option<&Scratch>, output: Output) -> Result<()> {
    let (folder, temporary) = prepare_folder(args.data.as_deref())?;
    let runtime = tokio::runtime::Runtime::new().context("start the runtime")?;
    let data = Data { folder: &folder, is_temporary: temporary.is_some(), scratch };
    let result = runtime.block_on(show(args, &data, output));
    // Wait for blocking reads, which may still hold the database open. They finish quickly.
    runtime.shutdown_timeout(Duration::from_secs(5));
    if let Some(temporary) = temporary {
        temporary.close().with_context(|| format!("remove {}", folder.display()))?;
    }
    result
}

/// Where the demo keeps its data.
struct Data<'a> {
    folder: &'a Path,
    is_temporary: bool,
    /// The schema or database of `--database`. If it is set, `folder` holds only the receiver's
    /// data.
    scratch: Option<&'a Scratch>,
}

impl Data<'_> {
    fn locate_file(&self) -> PathBuf {
        self.folder.join("contacts.db")
    }

    async fn open_service(&self, args: &DemoArgs, key: &Secret) -> Result<contacts::Service> {
        let store = match self.scratch {
            Some(scratch @ Scratch { server, url, name, .. }) => {
                scratch.create().await?;
                let journal = self.locate_file();
                let url = url.clone();
                contacts::StoreConfig::Demo { server: *server, url, name: name.clone(), journal }
            }
            None => contacts::StoreConfig::sqlite(self.locate_file()),
        };
        let mut service = contacts::Config::new(store);
        service.hosts.clone_from(&args.host);
        service.webhook_secrets = vec![key.clone()];
        contacts::open(service).await.context("open the contacts service")
    }

    /// Returns two lines for the message that the demo prints at its start: where the data is, and
    /// whether it is removed at the end.
    fn describe(&self) -> [String; 2] {
        match self.scratch {
            Some(scratch) => [scratch.describe(), "(removed at the end)".to_owned()],
            None if self.is_temporary => [
                self.folder.display().to_string(),
                "(removed at the end; keep it with --data FOLDER)".to_owned(),
            ],
            None => [self.folder.display().to_string(), String::new()],
        }
    }
}

fn prepare_folder(given: Option<&Path>) -> Result<(PathBuf, Option<tempfile::TempDir>)> {
    if let Some(path) = given {
        let created = std::fs::create_dir_all(path).and_then(|()| path.canonicalize());
        let folder = created.with_context(|| format!("create the folder {}", path.display()))?;
        return Ok((folder, None));
    }
    let created = tempfile::Builder::new().prefix("postrider-demo-").tempdir();
    let folder = created.context("create a temporary folder")?;
    Ok((folder.path().to_owned(), Some(folder)))
}

/// Binds the given address. If none is given, binds the default port, or else any free port.
async fn bind(given: Option<SocketAddr>) -> Result<TcpListener> {
    if let Some(address) = given {
        let bound = TcpListener::bind(address).await;
        return bound.with_context(|| {
            format!("cannot listen on {address}; choose another address with --listen")
        });
    }
    let choices = [DEFAULT_ADDRESS, SocketAddr::new(DEFAULT_ADDRESS.ip(), 0)];
    TcpListener::bind(choices.as_slice()).await.context("listen on a free port of 127.0.0.1")
}

/// Generates a key for signing webhooks. It need not be stored, because the sender and the receiver
/// are both in this process.
fn generate_signing_key() -> Result<Secret> {
    let mut bytes = [0; 32];
    SysRng.try_fill_bytes(&mut bytes).context("get random bytes from the system")?;
    Ok(Secret::new(format!("whsec_{}", BASE64.encode(bytes))))
}

/// Builds the configuration that a user would write in `postrider.toml`.
fn build_relay_config(
    args: &DemoArgs,
    data: &Data<'_>,
    (receiver, key): (SocketAddr, &Secret),
    bus: Option<&Bus>,
) -> Result<Config> {
    let path = toml::Value::from(data.locate_file().to_string_lossy().into_owned());
    let source = data.scratch.map(|scratch| scratch.source.to_string());
    let source = source.unwrap_or_else(|| format!("kind = \"sqlite\"\nurl = {path}"));
    let key = key.expose();
    let mut text = format!(
        "[source]\n{source}\n\n[[sink]]\nkind = \"webhook\"\nfrom = \"oldest\"\n\
         url = \"http://{receiver}/webhooks/contacts\"\nallow_private = true\n\
         allow_plain = true\nsigning_keys = [\"{key}\"]\ninclude_types = [\"Contact*\"]\n\n\
         [admin]\ntrust_local_users = true\n"
    );
    text.extend(args.admin.map(|address| format!("listen = \"{address}\"\n")));
    text.extend(bus.map(Bus::describe_sink));
    if args.wal {
        text += &format!("max_rate = {}\n", faults::RATE);
    }
    // The lease is short, because a visitor waits for it after a kill, and for a renewal after
    // a requeue.
    text += "\n[relay]\nlease_ttl = \"5s\"\n";
    let mut config =
        configuration::from_text(KINDS, &text, "demo", configuration::Requirement::SourceAndSinks)?;
    // Warnings about unsafe settings such as `allow_plain` would not help: the user cannot edit
    // this configuration, and the receiver is this process.
    config.weak.clear();
    Ok(config)
}

/// Returns a token that the first SIGINT, SIGTERM or SIGHUP cancels. SIGHUP is included so that the
/// demo also cleans up when its terminal is closed.
fn listen_for_stop(
    tasks: &mut JoinSet<()>,
    scratch: Option<&Scratch>,
) -> Result<CancellationToken> {
    let stop = signals::stop_token(tasks)?;
    let token = stop.clone();
    signals::on_hangup(tasks, move || token.cancel())?;
    if let Some(scratch) = scratch {
        // A second Ctrl-C would exit without cleaning up, so the first prints the clean-up command.
        let hint = format!("Stopping. {}", scratch.explain_removal());
        tasks.spawn(stop.clone().cancelled_owned().map(move |()| print_note(&hint)));
    }
    Ok(stop)
}

async fn show(args: &DemoArgs, data: &Data<'_>, output: Output) -> Result<()> {
    let mut tasks = JoinSet::new();
    let stop = listen_for_stop(&mut tasks, data.scratch)?;
    let listener = bind(args.listen).await?;
    let mut own = listener.local_addr().context("read the listener's address")?;
    // If the service listens on all interfaces, the relay reaches it over loopback.
    if own.ip().is_unspecified() {
        own.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    let key = generate_signing_key()?;
    let service = data.open_service(args, &key).await?;

    // This token is cancelled only after the relay has stopped. Until then, the receiver must
    // accept the last deliveries, and the admin listener must answer health checks.
    let done = CancellationToken::new();
    let has_bus = args.servicebus || args.wal;
    let mut bus =
        if has_bus { Some(Bus::start(data.scratch.is_some(), &done).await?) } else { None };
    let config = build_relay_config(args, data, (own, &key), bus.as_ref())?;
    let mut route = Route::new(config.clone(), RouteOptions::default())?;
    route.prepare().await?;
    let feed = postrider_host::open(&config).await?.feed;
    if let Some(bus) = &mut bus {
        bus.watch(Arc::clone(&feed)).await?;
    }
    let metrics = postrider_telemetry::metrics::install()?;
    let admin_listener = admin::bind(&config.admin).await?;
    let admin_address = admin_listener.as_ref().map(|bound| bound.url.clone());
    let demo = start_traffic(args, &mut tasks, &service, own, &stop);
    demo.note.send_replace(data.scratch.map(Scratch::describe_origin).unwrap_or_default());
    let (relays, handle) = Relays::new(config, &route);
    if let Some(listener) = admin_listener {
        service.console_url().get_or_init(|| listener.url.clone());
        let demo = Some(Arc::clone(&demo));
        let pages = postrider_console::build_router(&mut tasks, handle, metrics, demo);
        tasks.spawn(listener.serve(pages, done.clone()));
    }
    let more = bus.as_ref().map(Bus::list_addresses).unwrap_or_default();
    print_greeting(own, admin_address, data, &more, output)?;
    let mut serving = JoinSet::new();
    let received = service.received();
    let end = done.clone();
    serving.spawn(async move { service.serve(listener, end.cancelled_owned()).await });
    let printing = async {
        if let Some(bus) = &mut bus {
            bus.print(&demo, output).await
        } else if args.readers {
            done.run_until_cancelled(readers::print(feed, &demo, output)).await.unwrap_or(Ok(()))
        } else {
            print_events(received, output).await
        }
    };
    let delivering = async {
        tokio::select! {
            delivered = relays.run(route, &stop) => delivered,
            () = relays.handle_buttons(&demo, data.scratch, output) => Ok(()),
        }
    };
    let shown = deliver(delivering, printing, &stop, &done).await;
    while serving.join_next().await.is_some() {}
    tasks.shutdown().await;
    shown?;
    if let Some(bus) = &mut bus {
        bus.verify(output).await?;
    }
    if !output.json {
        output.print_line("Stopped. All events in flight were delivered.")?;
    }
    Ok(())
}

/// Starts the task that appends sample events once somebody opens the console. Earlier events would
/// scroll the demo's addresses off the screen.
fn start_traffic(
    args: &DemoArgs,
    tasks: &mut JoinSet<()>,
    service: &contacts::Service,
    address: SocketAddr,
    stop: &CancellationToken,
) -> Arc<Demo> {
    let demo = Arc::new(Demo {
        page: format!("http://{address}/"),
        is_failing: service.failure_switch(),
        buttons: if args.readers {
            vec![readers::create_button()]
        } else {
            faults::list_buttons(args)
        },
        ..Demo::default()
    });
    let switches = Arc::clone(&demo);
    let service = service.clone();
    let stop = stop.clone();
    tasks.spawn(async move {
        service.make_traffic(|| switches.has_traffic() && !stop.is_cancelled()).await;
    });
    demo
}

/// Runs `delivering` until the relay stops, and `printing` until every received event is printed.
async fn deliver(
    delivering: impl Future<Output = Result<()>>,
    printing: impl Future<Output = Result<()>>,
    stop: &CancellationToken,
    done: &CancellationToken,
) -> Result<()> {
    let delivering = delivering.inspect(|_| done.cancel());
    // Printing ends before `done` only if it has failed, as when the output is closed. The relay
    // then stops, but drains so that no event is lost.
    let printing = printing.inspect(|_| {
        if !done.is_cancelled() {
            stop.cancel();
        }
    });
    let (delivered, printed) = tokio::join!(delivering, printing);
    delivered.context("deliver events").and(printed)
}

fn print_greeting(
    address: SocketAddr,
    admin: Option<String>,
    data: &Data<'_>,
    more: &[(&str, String)],
    output: Output,
) -> Result<()> {
    if output.json {
        output.print_json_line(&serde_json::json!({
            "url": format!("http://{address}/"),
            "admin": admin,
            "data": data.folder.display().to_string(),
            "name": data.scratch.map(|scratch| &scratch.name),
            "bus": more.first().map(|(_, connection_string)| connection_string),
        }))?;
        return Ok(());
    }
    output.print_line(format!(
        "A contacts service runs here on {}. Postrider delivers its events.",
        data.scratch.map_or("SQLite", Scratch::name_server)
    ))?;
    output.print_line("")?;
    output.print_line(format!("  page     http://{address}/"))?;
    output.print_line(format!("  API      http://{address}/docs"))?;
    if let Some(admin) = &admin {
        output.print_line(format!("  console  {admin}/"))?;
        output.print_line(format!("  metrics  {admin}/metrics"))?;
    }
    for (label, text) in more {
        output.print_line(format!("  {label:<8} {text}"))?;
    }
    let [location, note] = data.describe();
    output.print_line(format!("  data     {}", escape(&location)))?;
    if !note.is_empty() {
        output.print_line(format!("           {note}"))?;
    }
    output.print_line("")?;
    if let Some(admin) = admin {
        output.print_styled(TextStyle::Strong, format!("Start here: {admin}/"))?;
        output.print_line("The console starts traffic, and lets you make the receiver fail.\n")?;
    }
    output.print_line("Create a contact of your own on the page, or with")?;
    output.print_line("")?;
    output.print_line(format!(
        "  curl -i http://{address}/api/contacts -H 'content-type: application/json' \\\n    \
         -d '{{\"firstName\":\"Ada\",\"lastName\":\"Lovelace\",\"email\":\"ada@example.com\",\
         \"companyName\":\"Analytical Engines\"}}'"
    ))?;
    output.print_line("")?;
    output.print_styled(TextStyle::Faint, "Events appear here as they arrive. Ctrl-C stops.")?;
    output.print_line("")?;
    Ok(())
}

/// Prints each event as the receiver gets it.
async fn print_events(mut received: contacts::EventStream, output: Output) -> Result<()> {
    loop {
        let event = match received.next().await {
            Ok(Some(event)) => event,
            Ok(None) => return Ok(()),
            Err(error) => {
                readers::log_failure(&error);
                tokio::time::sleep(Duration::from_secs(1)).await;
                continue;
            }
        };
        if output.json {
            output.print_json_line(&serde_json::to_value(&event).context("show the event")?)?;
        } else {
            output.print_line(format!(
                "arrived  {}  key={}  id={}",
                output.paint(TextStyle::Good, escape(&event.event_type)),
                escape(&event.key),
                event.id
            ))?;
        }
    }
}

//! `demo`: a service, a relay and a receiver in one process, without any server.
//!
//! What lives here: starting the three, showing what arrives, ending them in order. What does not:
//! the service (the Contacts sample), the delivery, which is what `run` does, and the Service Bus
//! that can be had besides (`demo/servicebus.rs`).
//! Invariant: at the end the relay drains while its receiver still listens, and a temporary folder
//! is gone when the process is.

#[cfg_attr(not(feature = "demo"), path = "demo/no_servicebus.rs")]
mod servicebus;

use std::future::Future;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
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

use crate::args::DemoArgs;
use crate::output::{Output, TextStyle};
use crate::signals;

/// The service's default address, if the port is free.
const USUAL: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 8080);

/// Runs the demonstration until a signal.
///
/// # Errors
/// When the address is taken, or the folder or the database can't be made.
pub(super) fn run(args: &DemoArgs, output: Output) -> Result<ExitCode> {
    let (folder, temporary) = prepare_folder(args.data.as_deref())?;
    let runtime = tokio::runtime::Runtime::new().context("start the runtime")?;
    let tracing = logging::start(&logging::quiet_config(), None)?;
    let result = runtime.block_on(show(args, &folder, temporary.is_some(), output));
    // Blocking reads may still hold the database open; they end at once.
    runtime.shutdown_timeout(Duration::from_secs(5));
    tracing.finish();
    if let Some(temporary) = temporary {
        temporary.close().with_context(|| format!("remove {}", folder.display()))?;
    }
    result.map(|()| ExitCode::SUCCESS)
}

fn prepare_folder(given: Option<&Path>) -> Result<(PathBuf, Option<tempfile::TempDir>)> {
    match given {
        Some(path) => {
            let made = std::fs::create_dir_all(path).and_then(|()| path.canonicalize());
            Ok((made.with_context(|| format!("create the folder {}", path.display()))?, None))
        }
        None => {
            let made = tempfile::Builder::new().prefix("postrider-demo-").tempdir();
            let folder = made.context("create a temporary folder")?;
            Ok((folder.path().to_owned(), Some(folder)))
        }
    }
}

/// Binds the given address. Without one, binds the default port or a free one.
async fn bind(asked: Option<SocketAddr>) -> Result<TcpListener> {
    if let Some(address) = asked {
        let bound = TcpListener::bind(address).await;
        return bound.with_context(|| {
            format!("cannot listen on {address}; choose another address with --listen")
        });
    }
    match TcpListener::bind(USUAL).await {
        Ok(listener) => Ok(listener),
        Err(_) => TcpListener::bind(SocketAddr::new(USUAL.ip(), 0))
            .await
            .context("listen on a free port of 127.0.0.1"),
    }
}

/// Generates a new secret for each start: sender and receiver are in this process.
fn generate_signing_key() -> Result<Secret> {
    let mut bytes = [0; 32];
    SysRng.try_fill_bytes(&mut bytes).context("get random bytes from the system")?;
    Ok(Secret::new(format!("whsec_{}", BASE64.encode(bytes))))
}

/// Builds the configuration that a user would write in `postrider.toml`.
fn build_relay_config(
    database: &Path,
    receiver: SocketAddr,
    key: &Secret,
    bus: Option<&Bus>,
) -> Result<Config> {
    let path = toml::Value::from(database.to_string_lossy().into_owned());
    let key = key.expose();
    let mut text = format!(
        "[source]\nkind = \"sqlite\"\nurl = {path}\n\n[[sink]]\nkind = \"webhook\"\n\
         url = \"http://{receiver}/webhooks/contacts\"\nallow_private = true\n\
         allow_plain = true\nsigning_keys = [\"{key}\"]\n\n[admin]\ntrust_local_users = true\n"
    );
    text.extend(bus.map(Bus::describe_sink));
    let mut config =
        configuration::from_text(KINDS, &text, "demo", configuration::Requirement::SourceAndSinks)?;
    // Nobody has this file, and its receiver is this process.
    config.weak.clear();
    Ok(config)
}

async fn show(args: &DemoArgs, folder: &Path, temporary: bool, output: Output) -> Result<()> {
    let mut tasks = JoinSet::new();
    let stop = signals::stop_token(&mut tasks)?;
    let listener = bind(args.listen).await?;
    let address = listener.local_addr().context("read the listener's address")?;
    // A service that listens everywhere is reached by its own receiver's sender on loopback.
    let own = if address.ip().is_unspecified() {
        SocketAddr::new(Ipv4Addr::LOCALHOST.into(), address.port())
    } else {
        address
    };
    let key = generate_signing_key()?;
    let database = folder.join("contacts.db");
    let mut service = contacts::Config::new(contacts::StoreConfig::sqlite(&database));
    service.hosts.clone_from(&args.host);
    service.webhook_secrets = vec![key.clone()];
    let service = contacts::open(service).await.context("open the contacts service")?;

    // Ends only after the relay: the last deliveries need their receiver, and a probe its answer.
    let over = CancellationToken::new();
    let mut bus = if args.servicebus { Some(Bus::start(&over).await?) } else { None };
    let config = build_relay_config(&database, own, &key, bus.as_ref())?;
    let mut route = Route::new(config.clone(), RouteOptions::default())?.with_init();
    route.prepare().await?;
    let metrics = postrider_telemetry::metrics::install()?;
    let admin_listener = admin::bind(&config.admin).await?;
    let admin_address = admin_listener.as_ref().map(|bound| bound.url.clone());
    let demo = start_traffic(&mut tasks, &service, own, &stop);
    if let Some(listener) = admin_listener {
        service.console_url().get_or_init(|| listener.url.clone());
        let pages =
            postrider_console::build_router(&mut tasks, route.handle(), metrics, Some(demo));
        tasks.spawn(listener.serve(pages, over.clone()));
    }
    print_greeting(own, admin_address, folder, temporary, output)?;
    if let Some(bus) = bus.as_ref().filter(|_| !output.json) {
        output.print_line(format!("  bus      {}", bus.connection_string()))?;
        output.print_line("")?;
    }
    let mut serving = JoinSet::new();
    let received = service.received();
    let end = over.clone();
    serving.spawn(async move { service.serve(listener, end.cancelled_owned()).await });
    let printing = async {
        match &mut bus {
            Some(bus) => bus.print(output).await,
            None => print_events(received, output).await,
        }
    };
    let shown = deliver(route.run(stop.clone()), printing, &stop, &over).await;
    while serving.join_next().await.is_some() {}
    tasks.shutdown().await;
    shown?;
    if let Some(bus) = &bus {
        bus.verify(&*postrider_host::open(&config).await?.feed, output).await?;
    }
    if !output.json {
        output.print_line("Stopped. All events in flight were delivered.")?;
    }
    Ok(())
}

/// Makes traffic from when somebody opens the console. Sooner, it would scroll the addresses away.
fn start_traffic(
    tasks: &mut JoinSet<()>,
    service: &contacts::Service,
    address: SocketAddr,
    stop: &CancellationToken,
) -> Arc<Demo> {
    let demo = Arc::new(Demo {
        page: format!("http://{address}/"),
        is_failing: service.failure_switch(),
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

/// Delivers until the end and prints until all of it was received.
async fn deliver(
    delivering: impl Future<Output = Result<()>>,
    printing: impl Future<Output = Result<()>>,
    stop: &CancellationToken,
    over: &CancellationToken,
) -> Result<()> {
    let mut delivering = std::pin::pin!(delivering);
    let mut printing = std::pin::pin!(printing);
    let mut printed = None;
    let delivered = tokio::select! {
        delivered = &mut delivering => delivered,
        closed = &mut printing => {
            // Nobody reads our output any more: a reason to end, not to lose anything.
            printed = Some(closed);
            stop.cancel();
            delivering.await
        }
    };
    over.cancel();
    // What is received ends with the service, after the last event.
    let printed = match printed {
        Some(printed) => printed,
        None => printing.await,
    };
    delivered.context("deliver events").and(printed)
}

fn print_greeting(
    address: SocketAddr,
    admin: Option<String>,
    folder: &Path,
    temporary: bool,
    output: Output,
) -> Result<()> {
    if output.json {
        output.print_json_line(&serde_json::json!({
            "url": format!("http://{address}/"),
            "admin": admin,
            "data": folder.display().to_string(),
        }))?;
        return Ok(());
    }
    output.print_line(
        "A contacts service runs here, and Postrider delivers its events to a receiver.",
    )?;
    output.print_line("")?;
    output.print_line(format!("  page     http://{address}/"))?;
    output.print_line(format!("  API      http://{address}/docs"))?;
    if let Some(admin) = &admin {
        output.print_line(format!("  console  {admin}/"))?;
        output.print_line(format!("  metrics  {admin}/metrics"))?;
    }
    output.print_line(format!("  data     {}", escape(&folder.to_string_lossy())))?;
    if temporary {
        output.print_line("           (removed at the end; keep it with --data FOLDER)")?;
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

/// Prints each event when the receiver has it.
async fn print_events(mut received: contacts::EventStream, output: Output) -> Result<()> {
    loop {
        let event = match received.next().await {
            Ok(Some(event)) => event,
            Ok(None) => return Ok(()),
            Err(error) => {
                tracing::warn!(
                    event = "demo_read_failed",
                    error = error.chain(),
                    "cannot read the received events; retrying"
                );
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

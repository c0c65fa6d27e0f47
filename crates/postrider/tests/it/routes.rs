//! Two routes and their consoles within an application: the example `two_routes`.

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use postrider::host::{KINDS, Route, run_routes};
use postrider::relay::CancellationToken;
use postrider::sqlite::rusqlite::Connection;
use postrider_host::RouteOptions;
use postrider_host::config::{Requirement, from_text};
use reqwest::blocking::{Client, RequestBuilder};
use tempfile::TempDir;

use crate::examples::{example_command, exit_in_time};

const TOKEN: &str = "0123456789abcdef0123456789abcdef";

fn write_config(folder: &TempDir, name: &str, admin: &str) -> std::path::PathBuf {
    let file = folder.path().join(format!("{name}.toml"));
    let text = format!(
        "[source]\nkind = 'sqlite'\nurl = '{name}.db'\n\
         [[sink]]\nkind = 'jsonl'\npath = '{name}.jsonl'\n[admin]\n{admin}"
    );
    std::fs::write(&file, text).unwrap();
    file
}

struct App {
    child: Child,
    url: String,
    client: Client,
    folder: TempDir,
}

impl App {
    fn start(folder: TempDir) -> Self {
        for name in ["orders", "billing"] {
            write_config(&folder, name, &format!("operator_token = '{TOKEN}'"));
        }
        let mut command = example_command("two_routes", &folder);
        let mut child =
            command.env("LISTEN", "127.0.0.1:0").stdout(Stdio::piped()).spawn().unwrap();
        let url = BufReader::new(child.stdout.take().unwrap()).lines().next().unwrap().unwrap();
        let client = Client::builder().no_proxy().redirect(reqwest::redirect::Policy::none());
        Self { child, url, client: client.build().unwrap(), folder }
    }

    fn get(&self, path: &str) -> RequestBuilder {
        self.client.get(format!("{}{path}", self.url))
    }

    fn wait_for(&self, path: &str, part: &str) -> String {
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            let text = self.get(path).bearer_auth(TOKEN).send().unwrap().text().unwrap();
            if text.contains(part) {
                return text;
            }
            assert!(Instant::now() < deadline, "{path} lacks {part}: {text}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    fn deliver(&self, name: &str, count: usize) {
        self.wait_for(&format!("/{name}/readyz?format=json"), "\"ready\":true");
        let database = Connection::open(self.folder.path().join(format!("{name}.db"))).unwrap();
        let append = "INSERT INTO postrider_append (key, topic, type, content_type, payload)
                      VALUES ('k', 't', 'y', 'application/json', '{}');";
        database.execute_batch(&append.repeat(count)).unwrap();
        let labels = format!("{{route=\"{name}\",sink=\"jsonl\"}}");
        self.wait_for(
            &format!("/{name}/metrics"),
            &format!("postrider_published_total{labels} {count}\n"),
        );
        let lines = std::fs::read_to_string(self.folder.path().join(format!("{name}.jsonl")));
        assert_eq!(lines.unwrap().lines().count(), count);
    }
}

impl Drop for App {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn each_route_delivers_and_has_its_own_metrics() {
    let mut app = App::start(tempfile::tempdir().unwrap());
    app.deliver("orders", 2);
    app.deliver("billing", 3);
    let metrics = app.wait_for("/billing/metrics", "postrider_ready");
    for line in metrics.lines().filter(|line| line.starts_with("postrider_")) {
        let is_of_process = ["postrider_build_", "postrider_log_lines_dropped_total "]
            .iter()
            .any(|start| line.starts_with(start));
        assert!(line.contains("route=\"billing\"") || is_of_process, "{line}");
    }
    app.wait_for("/", "the shop");
    let pid = rustix::process::Pid::from_child(&app.child);
    rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
    assert!(exit_in_time(&mut app.child).success());
}

#[test]
fn a_damaged_database_stops_only_its_own_route() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("orders.db"), "no database".repeat(100)).unwrap();
    let app = App::start(folder);
    app.wait_for("/orders/readyz", "[sqlite.damaged]");
    app.deliver("billing", 1);
}

#[test]
fn a_nested_console_stays_under_its_path_and_keeps_its_guards() {
    let app = App::start(tempfile::tempdir().unwrap());
    let page = app.wait_for("/billing", "billing.db");
    let links: Vec<_> = page.split("=\"/").skip(1).collect();
    assert!(links.len() > 5 && links.iter().all(|link| link.starts_with("billing")), "{page}");
    for link in links {
        let path = format!("/{}", link.split('"').next().unwrap().replace("&amp;", "&"));
        let status = app.get(&path).bearer_auth(TOKEN).send().unwrap().status();
        assert!(status != 404 || path == "/billing/logout", "{path}");
    }
    assert_eq!(app.get("/billing/overview").send().unwrap().status(), 401);
    assert_eq!(app.get("/billing").header("host", "other.example").send().unwrap().status(), 421);

    let sign_in = |origin: &str| {
        let request = app.client.post(format!("{}/billing/login", app.url));
        request
            .header("origin", origin)
            .body(format!("token={TOKEN}&next=/history"))
            .send()
            .unwrap()
    };
    assert_eq!(sign_in("http://other.example").status(), 403);
    let answer = sign_in(&app.url);
    assert_eq!(answer.headers()["location"], "/billing/history");
    assert!(answer.headers()["set-cookie"].to_str().unwrap().contains("Path=/billing;"));
}

#[tokio::test]
async fn a_console_without_a_token_and_bad_names_are_refused() {
    let folder = tempfile::tempdir().unwrap();
    let file = write_config(&folder, "orders", "");
    let load = |name| Route::load(KINDS, name, &file);
    let console = postrider::console::router(load("a").unwrap().handle(), Default::default());
    assert!(console.unwrap_err().to_string().contains("needs a token"));
    assert!(load("a/b").is_err());
    let twice = vec![load("a").unwrap(), load("a").unwrap()];
    let error = run_routes(twice, 1 << 24, async {}).await.unwrap_err();
    assert!(error.to_string().contains("same name"));
}

/// The commands load the file as the second run does here.
#[tokio::test]
async fn the_file_of_an_embedded_route_still_works_without_its_name() {
    let folder = tempfile::tempdir().unwrap();
    let file = write_config(&folder, "orders", "");
    let named = Route::load(KINDS, "orders", &file).unwrap().with_init();
    named.run_once(CancellationToken::new()).await.unwrap();
    let text = std::fs::read_to_string(&file).unwrap();
    let config = from_text(KINDS, &text, &file, Requirement::SourceAndSinks).unwrap();
    let unnamed = Route::new(config, RouteOptions::default()).unwrap();
    assert_eq!(unnamed.run_once(CancellationToken::new()).await.unwrap().published, 0);
}

#[test]
fn the_guide_shows_the_example_and_it_has_under_forty_lines() {
    let example = include_str!("../../examples/two_routes.rs");
    assert!(example.lines().count() < 40);
    let (_, program) = example.split_once("\n\n").unwrap();
    assert!(include_str!("../../../../samples/rust-routes/README.md").contains(program));
}

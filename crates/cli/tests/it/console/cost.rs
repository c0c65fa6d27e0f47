//! What an open console costs: queries, throughput, and the time of a page.
//!
//! Timings are judged only with `CONSOLE_FULL=1`, which needs an idle machine for over 12 minutes:
//!
//! ```sh
//! CONSOLE_FULL=1 CONSOLE_BINARY=$PWD/target/release/postrider cargo test -p postrider-cli \
//!     --all-features --test it console::cost -- --nocapture --test-threads 1
//! ```

use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};

use postrider_servers::postgres::{Options, Version};

use super::fixture::{ARCHIVE, count_archived, seed_dead_letters};
use crate::harness::{Home, RunningProcess, eventually, parse_address, send_http};

/// What the script of an open overview fetches, and how often.
const REFRESH: &str = "GET /?cached=true";
const REFRESH_EVERY: Duration = Duration::from_secs(5);

fn is_full() -> bool {
    std::env::var_os("CONSOLE_FULL").is_some()
}

/// Starts this build's binary, or the one that `CONSOLE_BINARY` names.
fn start(home: &Home, source: &str) -> (RunningProcess, SocketAddr) {
    let admin = "[admin]\nlisten = '127.0.0.1:0'\ntrust_local_users = true";
    let config = format!("[source]\n{source}\n{admin}\n{ARCHIVE}");
    home.write("postrider.toml", config);
    let binary = std::env::var_os("CONSOLE_BINARY");
    let mut command = Command::new(binary.unwrap_or(env!("CARGO_BIN_EXE_postrider").into()));
    command.args(["run", "--init"]).current_dir(home.path(""));
    let relay = RunningProcess::spawn(command);
    let address = parse_address(&relay.wait_for_line("console at"));
    (relay, address)
}

#[test]
#[ignore = "needs: postgres"]
fn refreshing_the_overview_adds_at_most_two_queries_a_minute() {
    let settings = ["logging_collector = on", "log_filename = 'all'", "log_statement = 'all'"];
    let server = settings.into_iter().fold(Options::new(Version::V15), Options::setting);
    let server = server.launch().expect("a server");
    let home = Home::new();
    let url = server.url("postgres", "postgres");
    let (_relay, address) = start(&home, &format!("kind = 'postgres-feed'\nurl = '{url}'"));
    eventually("it is ready", || (send_http(address, "GET /readyz", "").0 == 200).then_some(()));
    assert!(
        send_http(address, "GET /", "").1.contains("data-url=\"/?cached=true\" data-seconds=\"5\"")
    );
    assert!(send_http(address, "GET /dead-letters", "").1.contains("0 dead letters"));
    // Returns the first line of each statement, except for the relay's probes for new events.
    let list = || -> Vec<String> {
        let log = std::fs::read_to_string(server.data().join("log/all")).expect("a log");
        let is_statement =
            |text: &&str| text.starts_with("execute") || text.starts_with("statement");
        let texts = log.lines().filter_map(|line| Some(line.split_once("LOG:  ")?.1));
        let texts = texts.filter(is_statement).filter_map(|text| text.split_once(": "));
        let texts = texts.filter(|(_, sql)| !sql.contains("pg_catalog.pg_sequence_last_value($1)"));
        texts.map(|(_, sql)| sql.to_owned()).collect()
    };
    let measure = |refreshes: usize, pause: Duration, is_open: bool| {
        let before = list().len();
        for _ in 0..refreshes {
            assert!(!is_open || send_http(address, REFRESH, "").0 == 200);
            std::thread::sleep(pause);
        }
        list().split_off(before)
    };
    let insert = "INSERT INTO postrider.outbox (key, topic, type, content_type, payload) \
         VALUES ('a', 'orders', 'Placed', 'application/json', '{}')";
    server.psql("postgres", insert).expect("appended");
    let is_confirmed = || send_http(address, "GET /tail?key=a", "").1.contains(">confirmed<");
    eventually("the tail shows it", || is_confirmed().then_some(()));
    if is_full() {
        std::thread::sleep(Duration::from_secs(60));
        let [closed, open] = [false, true].map(|is_open| measure(36, REFRESH_EVERY, is_open));
        let added = open.iter().filter(|sql| !closed.contains(sql)).count();
        let closed = closed.len();
        let open = open.len();
        eprintln!("statements in 3 minutes: {closed} closed, {open} open, {added} only when open");
        // The relay's own rounds do not fall evenly into two windows, so the totals have some
        // slack. It is less than one statement for every second refresh.
        assert!(added <= 6 && open < closed + 18);
    } else {
        // The relay's own statements count too, but one query for each refresh would be more.
        assert!(!list().is_empty());
        let is_cheap = || measure(30, Duration::ZERO, true).len() < 30;
        eventually("refreshes make no query", || is_cheap().then_some(()));
    }
}

#[test]
fn pages_stay_small_with_many_letters_and_partitions() {
    let (letters, partitions) = if is_full() { (100_000, 500) } else { (1_000, 60) };
    let home = Home::new();
    let source = format!("kind = 'sqlite'\nurl = 'app.db'\npartitions = {partitions}");
    let (_relay, address) = start(&home, &source);
    home.append(&[("a", "Placed")]);
    eventually("it delivers", || (count_archived(&home) == 1).then_some(()));
    seed_dead_letters(&home, letters);
    let all = format!("{partitions} partitions");
    eventually(&all, || send_http(address, "GET /partitions", "").1.contains(&all).then_some(()));
    let pages = "/ /attention /tail /tail?key=a /dead-letters /dead-letters?state=skipped \
         /dead-letters?key=invoice-999 /dead-letter?id=999 /dead-letters/drop?sink=archive \
         /partitions /relays /consumers /history /replays /configuration";
    let mut slowest = Duration::ZERO;
    for page in pages.split(' ') {
        let mut times = Vec::new();
        for _ in 0..if is_full() { 5 } else { 1 } {
            let began = Instant::now();
            let (status, text) = send_http(address, &format!("GET {page}"), "");
            times.push(began.elapsed());
            assert!(status == 200 && text.len() < 50_000, "{page}: {status}, {}", text.len());
        }
        times.sort();
        eprintln!("{:>6} ms  {page}", times[times.len() / 2].as_millis());
        slowest = slowest.max(times[times.len() / 2]);
    }
    assert!(!is_full() || slowest < Duration::from_millis(300), "{slowest:?}");
}

/// Returns how long a new relay takes from its first line to its `events`th.
fn time_drain(filled: &Home, events: u64, line_bytes: u64, is_open: bool) -> f64 {
    let home = Home::new();
    std::fs::copy(filled.path("app.db"), home.path("app.db")).expect("copied");
    let (_relay, address) = start(&home, "kind = 'sqlite'\nurl = 'app.db'");
    let written = || home.path("out.jsonl").metadata().map_or(0, |file| file.len());
    eventually("it delivers", || (written() > 0).then_some(()));
    let began = Instant::now();
    let mut refreshes = 0;
    while written() < events * line_bytes {
        assert!(began.elapsed() < Duration::from_secs(600), "the relay does not finish");
        if is_open && began.elapsed() >= REFRESH_EVERY * refreshes {
            assert_eq!(send_http(address, REFRESH, "").0, 200);
            refreshes += 1;
        }
        std::thread::sleep(Duration::from_millis(2));
    }
    began.elapsed().as_secs_f64()
}

#[test]
fn an_open_overview_keeps_the_throughput() {
    // Single pairs differ by 15 %, so a few of them can't show a loss of 2 %.
    let (thousands, pairs) = if is_full() { (500, 63) } else { (1, 1) };
    let filled = Home::with_outbox();
    let sample = Home::with_outbox();
    let keys: Vec<_> = (1_000..2_000).map(|number| format!("key-{number}")).collect();
    let batch: Vec<_> = keys.iter().map(|key| (key.as_str(), "Placed")).collect();
    (0..thousands).for_each(|_| filled.append(&batch));
    // All lines are equally long, so the size of the file counts them.
    sample.append(&batch[..1]);
    let relay = start(&sample, "kind = 'sqlite'\nurl = 'app.db'");
    eventually("a line", || (count_archived(&sample) == 1).then_some(()));
    let line_bytes = sample.path("out.jsonl").metadata().expect("written").len();
    drop(relay);
    let mut ratios = Vec::new();
    for pair in 0..pairs {
        let is_open_first = pair % 2 == 0;
        let [first, second] = [is_open_first, !is_open_first]
            .map(|is_open| time_drain(&filled, thousands * 1_000, line_bytes, is_open));
        ratios.push(if is_open_first { second / first } else { first / second });
    }
    ratios.sort_by(f64::total_cmp);
    eprintln!("throughput open / closed: median {:.3} of {ratios:.3?}", ratios[pairs / 2]);
    assert!(!is_full() || ratios[pairs / 2] >= 0.98);
}

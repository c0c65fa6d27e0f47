//! A third relay with a mistake in its file joins two healthy ones.

use std::time::{Duration, Instant};

use super::{KEYS, start_group};
use crate::shop::{
    Answer, Arrivals, Endpoint, FEED, Relay, SECOND, STRICT, Shop, repeat_during, start_server,
    wait_until,
};

/// The Helm chart's `minReadySeconds`. A roll-out goes on if a new relay is ready for this long.
const MIN_READY: Duration = Duration::from_secs(45);
const CHART: &str =
    include_str!("../../../../../packaging/helm/postrider/templates/deployment.yaml");

/// Returns what each surface of a healthy relay says is wrong.
fn ask_surfaces(relay: &Relay) -> [String; 5] {
    let read = |path: &str, field: &str| {
        let answer: serde_json::Value = serde_json::from_str(&relay.get(path).1).expect("JSON");
        answer[field].to_string()
    };
    let status = relay.home.postrider(&["status", "--json"]).json()["warnings"].to_string();
    let doctor = relay.home.postrider(&["doctor", "--json"]).json();
    let checks = doctor["checks"].as_array().expect("checks").iter();
    let problems = checks.filter(|check| check["result"] == "problem").map(ToString::to_string);
    let relays = relay.get("/api/v1/relays").1;
    let after_problem = relays.split("\"problem\":\"").nth(1).unwrap_or_default().to_owned();
    let findings = read("/api/v1/overview", "findings");
    [status, problems.collect(), read("/readyz?format=json", "problems"), findings, after_problem]
}

/// Replaces `right` by `wrong` in the third relay's sink. `code` is the cause that it must show.
fn check_mistake([right, wrong]: [&str; 2], code: &str) {
    let server = start_server();
    let shop = Shop::create(&server, "shop", FEED);
    let endpoint = Endpoint::start(Arrivals::default());
    endpoint.set_answer(Answer::Strictly);
    let sink = endpoint.describe_sink("billing").replace("unsigned = true", STRICT);
    let healthy = start_group(&shop, [sink.clone(), sink.clone()]);
    let write = || shop.append(KEYS);
    let faulty = repeat_during(write, || {
        let began = Instant::now();
        let faulty = shop.start_relay(&sink.replacen(right, wrong, 1));
        let id = faulty.read_id();
        wait_until("a healthy relay hears of it", MIN_READY, || {
            let is_aside = faulty.count_partitions() == 0 && !faulty.is_ready();
            is_aside && healthy[0].get("/readyz?format=json").1.contains(&id)
        });
        shop.expect_delivery(&endpoint.arrivals, MIN_READY.saturating_sub(began.elapsed()));
        eprintln!("all keys flow {:.1?} after the start", began.elapsed());
        wait_until("every surface names the relay and the cause", 30 * SECOND, || {
            let mut texts = healthy.iter().flat_map(ask_surfaces);
            texts.all(|text| text.contains(&id) && text.contains(code) && !text.contains("skip"))
        });
        faulty
    });
    shop.expect_delivery(&endpoint.arrivals, 10 * SECOND);
    assert_eq!(shop.count_dead_letters(), 0);
    assert!(healthy.iter().all(Relay::is_ready) && !faulty.is_ready());
    assert!(CHART.contains(&format!("minReadySeconds: {}\n", MIN_READY.as_secs())));
}

#[test]
#[ignore = "slow, needs: postgres"]
fn a_relay_with_a_wrong_proxy_is_named() {
    let closed = postrider_servers::reserve_address().expect("a port");
    check_mistake(["url = '", &format!("proxy = 'http://{closed}'\nurl = '")], "net.connect");
}

#[test]
#[ignore = "slow, needs: postgres"]
fn a_relay_with_a_wrong_token_gives_way_and_is_named() {
    check_mistake(["Bearer right", "Bearer wrong"], "webhook.credentials");
}

#[test]
#[ignore = "needs: postgres"]
fn a_relay_with_a_wrong_signing_key_gives_way_parks_nothing_and_is_named() {
    check_mistake(["QUJD", "WFla"], "webhook.refused");
}

#[test]
#[ignore = "slow, needs: postgres"]
fn a_relay_with_a_wrong_encoding_gives_way_parks_nothing_and_is_named() {
    check_mistake(["'plain'", "'cloudevents-structured'"], "webhook.refused");
}

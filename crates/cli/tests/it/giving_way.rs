//! A relay that cannot deliver leaves its partitions to one that can.
//!
//! Invariant: loss and order are judged by the receivers' own record.

mod idle;
mod mistakes;
pub(crate) mod poison;

use std::time::{Duration, Instant};

use crate::harness::DEADLINE;
use crate::shop::{
    Answer, Arrivals, Endpoint, FEED, Relay, SECOND, Shop, repeat_during, start_server, wait_until,
};

/// The default of a new outbox.
const PARTITIONS: u32 = 8;
/// Enough to keep every partition busy.
const KEYS: u32 = 48;
/// How soon all keys must flow again.
const LIMIT: Duration = Duration::from_secs(30);

/// Returns a line for each lease that is held, with its holder and epoch.
fn read_leases(shop: &Shop<'_>) -> String {
    shop.run(
        "SELECT partition, holder, epoch FROM postrider.lease
         WHERE group_name = 'default' AND NOT released ORDER BY 1",
    )
}

/// Starts a relay for each text of sinks, and waits for fair shares. The first relay prunes.
pub(crate) fn start_group<const N: usize>(shop: &Shop<'_>, sinks: [String; N]) -> [Relay; N] {
    let relays = sinks.map(|sinks| {
        let relay = shop.start_relay(&sinks);
        wait_until("a relay prunes", DEADLINE, || read_leases(shop).contains("retention|"));
        relay
    });
    let share = PARTITIONS / N as u32;
    wait_until("the relays have settled on fair shares", DEADLINE, || {
        let before = read_leases(shop);
        let held = relays.each_ref().map(Relay::count_partitions);
        let is_fair = held.iter().all(|count| (share..=share + 1).contains(count));
        std::thread::sleep(2 * SECOND);
        is_fair && held.iter().sum::<u32>() == PARTITIONS && read_leases(shop) == before
    });
    relays
}

/// Fails the test unless a new event of each key arrives in time, after all earlier ones.
#[track_caller]
fn expect_flow(shop: &Shop<'_>, arrivals: &Arrivals) {
    let began = Instant::now();
    shop.append(KEYS);
    shop.expect_delivery(arrivals, LIMIT.saturating_sub(began.elapsed()));
}

/// Breaks the endpoint of one of three relays. `then` runs once that relay has handed over.
fn check_hand_over(sick: usize, fault: fn(&Endpoint), then: fn(&Endpoint, &Relay)) {
    let server = start_server();
    let shop = Shop::create(&server, "shop", FEED);
    let arrivals = Arrivals::default();
    let endpoints = [(); 3].map(|()| Endpoint::start(arrivals.clone()));
    let relays = start_group(&shop, endpoints.each_ref().map(|one| one.describe_way("billing")));
    let write = || shop.append(KEYS);
    repeat_during(write, || {
        expect_flow(&shop, &arrivals);
        fault(&endpoints[sick]);
        let began = Instant::now();
        expect_flow(&shop, &arrivals);
        eprintln!("all keys flow {:.1?} after the fault", began.elapsed());
        relays[sick].wait_for_log("relay_stepped_aside");
        wait_until("it holds no partition", LIMIT, || relays[sick].count_partitions() == 0);
        then(&endpoints[sick], &relays[sick]);
    });
    expect_flow(&shop, &arrivals);
    assert_eq!(relays.iter().filter(|one| one.has_logged("relay_stepped_aside")).count(), 1);
}

fn repair_and_expect_return(endpoint: &Endpoint, relay: &Relay) {
    assert!(!relay.is_ready() && !relay.has_logged("relay_returned"));
    endpoint.repair();
    wait_until("it takes partitions again", LIMIT, || {
        relay.has_logged("relay_returned") && relay.count_partitions() > 0 && relay.is_ready()
    });
}

fn answer_503(endpoint: &Endpoint) {
    endpoint.set_answer(Answer::Refuse(503));
}

#[test]
#[ignore = "needs: postgres"]
fn a_relay_that_is_cut_off_hands_over_and_returns_after_the_repair() {
    check_hand_over(2, Endpoint::cut, repair_and_expect_return);
}

#[test]
#[ignore = "needs: postgres"]
fn the_holder_of_the_retention_lease_hands_over_and_returns_too() {
    check_hand_over(0, Endpoint::cut, repair_and_expect_return);
}

#[test]
#[ignore = "needs: postgres"]
fn a_relay_that_alone_gets_503_hands_over() {
    check_hand_over(1, answer_503, |_, relay| {
        // Its check of the sink passes all the time, which must not bring it straight back.
        for _ in 0..10 {
            std::thread::sleep(SECOND);
            assert_eq!(relay.count_partitions(), 0);
        }
    });
}

#[test]
#[ignore = "needs: postgres"]
fn a_relay_that_stands_aside_says_why_and_answers_a_reload() {
    check_hand_over(1, answer_503, |_, relay| {
        let (status, text) = relay.get("/readyz");
        assert!(status == 503 && text.contains("stands aside") && text.contains("503"), "{text}");
        let answers = relay.home.postrider(&["reload", "--json"]).expect(0).out;
        assert_eq!(answers.matches("\"relay\"").count(), 3, "{answers}");
    });
}

/// Breaks the endpoint that all three relays use for one of their two sinks.
fn check_outage_for_all(fault: fn(&Endpoint)) {
    let server = start_server();
    let shop = Shop::create(&server, "shop", FEED);
    let [billing, audit] = [(); 2].map(|()| Endpoint::start(Arrivals::default()));
    let sinks = billing.describe_sink("billing") + &audit.describe_sink("audit");
    let relays = start_group(&shop, [(); 3].map(|()| sinks.clone()));
    expect_flow(&shop, &billing.arrivals);
    let leases = read_leases(&shop);
    fault(&billing);
    let began = Instant::now();
    // A stall counts after 20 s, so this also covers what the relays do about it.
    while began.elapsed() < 25 * SECOND {
        shop.append(KEYS);
        std::thread::sleep(SECOND);
        shop.expect_delivery(&audit.arrivals, 10 * SECOND);
        assert_eq!(read_leases(&shop), leases, "after {:?}", began.elapsed());
    }
    assert!(!relays.iter().any(|one| one.has_logged("relay_stepped_aside")));
    billing.repair();
    expect_flow(&shop, &billing.arrivals);
    shop.expect_delivery(&audit.arrivals, LIMIT);
}

#[test]
#[ignore = "needs: postgres"]
fn no_lease_moves_while_all_relays_are_refused() {
    check_outage_for_all(Endpoint::cut);
}

#[test]
#[ignore = "needs: postgres"]
fn no_lease_moves_while_all_relays_get_503() {
    check_outage_for_all(answer_503);
}

#[test]
#[ignore = "needs: postgres"]
fn a_new_relay_with_a_wrong_proxy_takes_no_lease_until_the_healthy_one_stops() {
    let server = start_server();
    let shop = Shop::create(&server, "shop", FEED);
    let [billing, audit] = [(); 2].map(|()| Endpoint::start(Arrivals::default()));
    let wrong = Endpoint::start(billing.arrivals.clone());
    wrong.cut();
    let describe = |one: &Endpoint| one.describe_way("billing") + &audit.describe_sink("audit");
    let [healthy] = start_group(&shop, [describe(&billing)]);
    let leases = read_leases(&shop);
    let new = shop.start_relay(&describe(&wrong));
    let write = || shop.append(KEYS);
    repeat_during(write, || {
        let began = Instant::now();
        // Over two lifetimes of a lease, in which a healthy relay would have got its share.
        while began.elapsed() < 12 * SECOND {
            assert!(!new.is_ready() && healthy.is_ready(), "after {:?}", began.elapsed());
            std::thread::sleep(SECOND / 10);
        }
        expect_flow(&shop, &billing.arrivals);
        assert_eq!(read_leases(&shop), leases);

        healthy.stop();
        wait_until("it takes all partitions", LIMIT, || new.count_partitions() == PARTITIONS);
        expect_flow(&shop, &audit.arrivals);
        assert!(!new.is_ready());
        wrong.repair();
        wait_until("it is ready", LIMIT, || new.is_ready());
    });
    expect_flow(&shop, &billing.arrivals);
    shop.expect_delivery(&audit.arrivals, LIMIT);
}

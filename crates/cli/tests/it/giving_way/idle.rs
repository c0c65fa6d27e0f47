//! The other relay has no events, so it cannot show by itself that it would deliver.

use super::{KEYS, LIMIT, expect_flow, read_leases, start_group};
use crate::harness::DEADLINE;
use crate::shop::{
    Answer, Arrivals, Endpoint, FEED, Relay, SECOND, Shop, start_server, wait_until,
};

const LOG: &str = "postgres-wal";

/// Starts a relay for each endpoint. The first one holds the log's only partition.
fn start_on_log(shop: &Shop<'_>, endpoints: [&Endpoint; 2]) -> [Relay; 2] {
    let first = shop.start_relay(&endpoints[0].describe_way("billing"));
    wait_until("it has the partition", DEADLINE, || first.count_partitions() == 1);
    let second = shop.start_relay(&endpoints[1].describe_way("billing"));
    wait_until("the second is ready", DEADLINE, || second.is_ready());
    expect_flow(shop, &endpoints[0].arrivals);
    [first, second]
}

#[test]
#[ignore = "needs: postgres"]
fn a_relay_with_a_refused_token_hands_over_after_one_burst() {
    let server = start_server();
    let shop = Shop::create(&server, "shop", FEED);
    let arrivals = Arrivals::default();
    let endpoints = [(); 2].map(|()| Endpoint::start(arrivals.clone()));
    let [healthy, faulty] =
        start_group(&shop, endpoints.each_ref().map(|one| one.describe_way("billing")));
    endpoints[1].set_answer(Answer::Refuse(401));
    shop.append(KEYS);
    shop.expect_delivery(&arrivals, 2 * LIMIT);
    assert!(faulty.has_logged("relay_stepped_aside") && !faulty.is_ready());
    assert!(healthy.is_ready() && !healthy.has_logged("relay_stepped_aside"));
    assert_eq!(shop.count_dead_letters(), 0);
}

#[test]
#[ignore = "needs: postgres"]
fn the_reader_of_the_log_hands_over_before_it_parks_a_refused_event() {
    let server = start_server();
    let shop = Shop::create(&server, "shop", LOG);
    let arrivals = Arrivals::default();
    let endpoints = [(); 2].map(|()| Endpoint::start(arrivals.clone()));
    let [faulty, _healthy] = start_on_log(&shop, endpoints.each_ref());
    endpoints[0].set_answer(Answer::Refuse(401));
    shop.append(KEYS);
    shop.expect_delivery(&arrivals, 2 * LIMIT);
    assert!(faulty.has_logged("relay_stepped_aside"));
    assert_eq!(shop.count_dead_letters(), 0);
}

#[test]
#[ignore = "needs: postgres"]
fn in_an_outage_for_all_the_events_move_once_and_both_relays_recover() {
    let server = start_server();
    let shop = Shop::create(&server, "shop", LOG);
    let endpoint = Endpoint::start(Arrivals::default());
    let [first, second] = start_on_log(&shop, [&endpoint; 2]);
    endpoint.set_answer(Answer::Refuse(503));
    shop.append(KEYS);
    wait_until("the second tries the events", 2 * LIMIT, || second.count_partitions() == 1);
    let read_holder = || {
        let leases = read_leases(&shop);
        String::from_iter(leases.lines().filter(|line| !line.starts_with("retention|")))
    };
    let holder = read_holder();
    // That is longer than the first relay took to give way.
    std::thread::sleep(35 * SECOND);
    assert_eq!(read_holder(), holder);
    endpoint.repair();
    expect_flow(&shop, &endpoint.arrivals);
    wait_until("both are ready", 3 * LIMIT, || first.is_ready() && second.is_ready());
    assert!(!second.has_logged("relay_stepped_aside"));
    assert_eq!(shop.count_dead_letters(), 0);
}

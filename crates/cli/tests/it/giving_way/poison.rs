//! Bad events among good ones move no lease and change no readiness.

use std::sync::atomic::{AtomicUsize, Ordering};

use postrider_servers::postgres::Server;
use sha2::{Digest, Sha256};

use super::{KEYS, LIMIT, expect_flow, read_leases, start_group};
use crate::harness::DEADLINE;
use crate::shop::{
    Answer, Arrivals, Endpoint, FEED, Relay, SECOND, Shop, repeat_during, start_server, wait_until,
};

/// Longer than a relay with a mistake needs to give way.
const SCHEDULE_SECONDS: u32 = 30;

/// Plays seconds of silence, light and heavy traffic and poison events, drawn from the seed.
fn play_schedule(server: &Server, seed: usize) {
    let shop = Shop::create(server, &format!("shop_{seed}"), FEED);
    let endpoint = Endpoint::start(Arrivals::default());
    endpoint.set_answer(Answer::RefusePoison([400, 500, 422, 503][seed % 4]));
    let sink = endpoint.describe_sink("billing") + "max_attempts = 6\n";
    let relays = start_group(&shop, [sink.clone(), sink]);
    let leases = read_leases(&shop);
    shop.append(KEYS);
    for second in 0..SCHEDULE_SECONDS {
        let random = Sha256::digest(format!("{seed} {second}"));
        match random[0] % 10 {
            0 | 1 => drop(shop.append_poison(second)),
            2 => shop.append(KEYS),
            3..=6 => shop.append(1 + u32::from(random[1]) % 6),
            _ => {}
        }
        std::thread::sleep(SECOND);
    }
    shop.expect_delivery(&endpoint.arrivals, LIMIT);
    assert_eq!(read_leases(&shop), leases, "seed {seed}");
    assert!(!relays.iter().any(|one| one.has_logged("relay_stepped_aside")), "seed {seed}");
}

#[test]
#[ignore = "slow, needs: postgres"]
fn forty_schedules_with_poison_events_move_no_lease() {
    let server = start_server();
    let next = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for _ in 0..10 {
            scope.spawn(|| {
                let seeds = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
                seeds.take_while(|seed| *seed < 40).for_each(|seed| play_schedule(&server, seed));
            });
        }
    });
}

/// Returns the relay that holds the partition of a key.
fn find_holder(shop: &Shop<'_>, relays: &[Relay], key: &str) -> usize {
    let events = relays[0].home.postrider(&["tail", "--from", "oldest", "--no-follow", "--json"]);
    let events = events.expect(0).json_lines();
    let partition = &events.iter().find(|event| event["key"] == key).expect("the key")["partition"];
    let start = format!("{}|", partition.as_str().expect("a partition"));
    let leases = read_leases(shop);
    let lease = leases.lines().find(|line| line.starts_with(&start)).expect("a lease");
    relays.iter().position(|relay| lease.contains(&relay.read_id())).expect("a holder")
}

/// Returns the relay that does not get the key `k1`, and the numbers of `N` of its poison keys.
fn find_idle_keys<const N: usize>(
    shop: &Shop<'_>,
    relays: &[Relay; 2],
    arrivals: &Arrivals,
) -> (usize, [u32; N]) {
    (0..16).for_each(|number| drop(shop.append_poison(number)));
    shop.append(KEYS);
    shop.expect_delivery(arrivals, LIMIT);
    let idle = 1 - find_holder(shop, relays, "k1");
    let is_idle = |number: &u32| find_holder(shop, relays, &format!("k{}", 1_000 + number)) == idle;
    let mut numbers = (0..16).filter(is_idle);
    (idle, std::array::from_fn(|_| numbers.next().expect("a key of the other relay")))
}

/// Appends a poison event to the relay that does not get the key `k1`, the only one with traffic.
/// Returns the event's key.
pub(crate) fn poison_the_idle_relay(shop: &Shop<'_>, relays: &[Relay; 2], at: &Endpoint) -> u32 {
    let (_, [number]) = find_idle_keys(shop, relays, &at.arrivals);
    at.set_answer(Answer::RefusePoison(500));
    shop.append_poison(number);
    1_000 + number
}

#[test]
#[ignore = "needs: postgres"]
fn three_bad_events_move_no_lease_if_a_good_one_follows_soon() {
    let server = start_server();
    let shop = Shop::create(&server, "shop", FEED);
    let endpoint = Endpoint::start(Arrivals::default());
    let relays = start_group(&shop, [(); 2].map(|()| endpoint.describe_sink("billing")));
    let (_, numbers) = find_idle_keys::<3>(&shop, &relays, &endpoint.arrivals);
    let leases = read_leases(&shop);
    endpoint.set_answer(Answer::RefusePoison(500));
    let write = || shop.append(1);
    repeat_during(write, || {
        for number in numbers {
            shop.append_poison(number);
        }
        // A relay with many failing events gives way sooner than this.
        std::thread::sleep(15 * SECOND);
        expect_flow(&shop, &endpoint.arrivals);
    });
    assert_eq!(read_leases(&shop), leases);
    assert!(relays.iter().all(|one| one.is_ready() && !one.has_logged("relay_stepped_aside")));
}

#[test]
#[ignore = "needs: postgres"]
fn a_relay_with_a_refused_token_hands_over_with_only_three_events() {
    let server = start_server();
    let shop = Shop::create(&server, "shop", FEED);
    let arrivals = Arrivals::default();
    let endpoints = [(); 2].map(|()| Endpoint::start(arrivals.clone()));
    let relays = start_group(&shop, endpoints.each_ref().map(|one| one.describe_way("billing")));
    let (idle, numbers) = find_idle_keys::<3>(&shop, &relays, &arrivals);
    endpoints[idle].set_answer(Answer::Refuse(401));
    for number in numbers {
        shop.append_poison(number);
    }
    wait_until("it holds no partition", 2 * LIMIT, || relays[idle].count_partitions() == 0);
    expect_flow(&shop, &arrivals);
    assert!(relays[idle].has_logged("relay_stepped_aside"));
    assert_eq!(shop.count_dead_letters(), 0);
}

#[test]
#[ignore = "needs: postgres"]
fn a_bad_event_on_an_idle_relay_is_named_leaves_it_ready_and_is_parked() {
    let server = start_server();
    let shop = Shop::create(&server, "shop", FEED);
    let endpoint = Endpoint::start(Arrivals::default());
    // The attempts take at least 35 s, because each needs a round of the relays.
    let sink = endpoint.describe_sink("billing") + "max_delay = '2s'\n";
    let relays = start_group(&shop, [sink.clone(), sink]);
    let key = poison_the_idle_relay(&shop, &relays, &endpoint);
    let id = relays[find_holder(&shop, &relays, &format!("k{key}"))].read_id();
    let mut told = String::new();
    let write = || shop.append(1);
    repeat_during(write, || {
        wait_until("the event is parked", 2 * DEADLINE, || {
            assert!(relays.iter().all(Relay::is_ready));
            let is_stuck = relays[0].get("/readyz?format=json").1.contains("keeps failing");
            if is_stuck && !told.contains("keeps failing") {
                told = relays[0].home.postrider(&["status"]).expect(0).out;
            }
            shop.count_dead_letters() == 1
        });
    });
    let [line] = Vec::from_iter(told.lines().filter(|it| it.starts_with("attention:")))[..] else {
        panic!("not one warning: {told}")
    };
    for part in [&format!("key \"k{key}\""), "answers 500", &id, "postrider skip --sink billing"] {
        assert!(line.contains(part), "{part}: {line}");
    }
    let letter = relays[0].home.postrider(&["dead-letters", "list", "--json"]).json_lines();
    assert_eq!(letter[0]["relay"], id.as_str());
}

#[test]
#[ignore = "needs: postgres"]
fn beside_a_peer_a_single_refusal_is_parked_at_its_first_attempt() {
    let server = start_server();
    let shop = Shop::create(&server, "shop", FEED);
    let endpoint = Endpoint::start(Arrivals::default());
    endpoint.set_answer(Answer::RefusePoison(422));
    let relays = start_group(&shop, [(); 2].map(|()| endpoint.describe_sink("billing")));
    shop.append(KEYS);
    shop.expect_delivery(&endpoint.arrivals, LIMIT);
    shop.append_poison(0);
    wait_until("it is parked", LIMIT, || shop.count_dead_letters() == 1);
    let letter = relays[0].home.postrider(&["dead-letters", "list", "--json"]).json_lines();
    assert_eq!(letter[0]["attempts"], 1);
}

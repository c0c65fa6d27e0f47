//! What a member has learned in one run still holds in its next one.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use postrider_servers::receiver::Receiver;

use super::fixture::Tenants;
use crate::harness::{CLOSE, eventually};

#[test]
fn retry_after_holds_although_the_member_gives_up_its_turn() {
    let fleet = Tenants::new(2, "max_connections = 5\nturn = '100ms'");
    let counts = Arc::new([AtomicUsize::new(0), AtomicUsize::new(0)]);
    let counted = Arc::clone(&counts);
    let receiver = Receiver::start(move |request, connection| {
        let is_throttled = request.target == "/t00";
        counted[usize::from(!is_throttled)].fetch_add(1, Ordering::Relaxed);
        let status = if is_throttled { 429 } else { 204 };
        connection.answer(status, &format!("retry-after: 600\r\n{CLOSE}"), b"")
    });
    let receiver = receiver.expect("bound");
    fleet.edit(&fleet.receiver.address.to_string(), &receiver.address().to_string());
    fleet.edit("[log]", "[log]\nlevel = 'debug'");
    let relay = fleet.start();
    let count = |member: usize| counts[member].load(Ordering::Relaxed);
    fleet.append("t00", "Placed");
    eventually("it is throttled", || (count(0) == 1).then_some(()));

    let is_wake = |line: &&str| line.contains("member_woke") && line.contains("t00");
    let count_wakes = || relay.process.output().lines().filter(is_wake).count();
    let before = count_wakes();
    eventually("it has had two more turns", || {
        let delivered = count(1);
        fleet.append("t01", "Placed");
        eventually("the other has a turn", || (count(1) > delivered).then_some(()));
        (count_wakes() > before + 2).then_some(())
    });
    assert_eq!(count(0), 1);
}

fn main() {
use std::time::{Duration, SystemTime};
use postrider::sqlite::{Outbox, rusqlite::Transaction};
fn remind(outbox: Outbox, mut tx: Transaction, event: postrider::NewEvent) -> postrider::Result<()> {
let due = SystemTime::now() + Duration::from_secs(3 * 24 * 3600);
let ids = outbox.append(&mut tx, &[event.with_not_before(due)?])?;

let is_cancelled = outbox.cancel(&mut tx, ids[0])?;
Ok(())
}
}

use postrider::DomainEvent;

#[derive(serde::Serialize, DomainEvent)]
#[event(topic = "orders", name = "OrderPlaced", version = 1)]
struct OrderPlaced {
    #[event(key)]
    order: u64,
    total: u64,
}

fn main() -> postrider::Result<()> {
let event = OrderPlaced { order: 42, total: 1999 }.to_event()?;
assert!(event.id().is_none());
Ok(())
}

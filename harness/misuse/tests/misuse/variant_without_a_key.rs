use postrider::DomainEvent;

#[derive(serde::Serialize, DomainEvent)]
#[event(topic = "orders", name = "OrderChanged", version = 1)]
enum Order {
    Placed(#[event(key)] u64),
    Cancelled { order: u64 },
}

fn main() {}

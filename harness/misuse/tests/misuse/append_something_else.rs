use postrider::{app::Outbox, sqlite::rusqlite::Transaction};

fn place_order(tx: &Transaction<'_>) {
    Outbox::new().append_blocking(tx, &["OrderPlaced"]).unwrap();
}

fn main() {}

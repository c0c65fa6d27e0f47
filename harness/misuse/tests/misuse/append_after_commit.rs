use postrider::{app::Outbox, sqlite::rusqlite::Transaction};

fn place_order(tx: Transaction<'_>) {
    tx.commit().unwrap();
    Outbox::new().append_blocking(&tx, &[]).unwrap();
}

fn main() {}

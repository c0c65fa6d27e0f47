use postrider::{app::Outbox, sqlite::rusqlite::Transaction};

fn later<'tx>(tx: Transaction<'tx>) -> impl FnOnce() + 'tx {
    let tx = &tx;
    move || {
        Outbox::new().append_blocking(tx, &[]).unwrap();
    }
}

fn main() {}

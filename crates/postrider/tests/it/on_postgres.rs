//! The example on PostgreSQL, run as a user would, and the same in the guide.

use postrider_servers::postgres::{Version, shared};

use crate::examples::example_command;
use crate::hello::assert_delivers;

const SOURCE: &str = include_str!("../../examples/postgres_outbox.rs");
const GUIDE: &str = include_str!("../../../../docs/stores/postgres.md");

#[test]
fn the_guides_first_block_of_rust_is_the_example() {
    let program = SOURCE.split_once("\n\nuse ").map(|(_, rest)| format!("use {rest}"));
    let (_, rest) = GUIDE.split_once("```rust,no_run\n").expect("the guide has a block of Rust");
    let (block, _) = rest.split_once("```").expect("the block ends");
    assert_eq!(Some(block), program.as_deref());
}

#[test]
#[ignore = "needs: postgres"]
fn postgres_outbox_delivers_its_event_and_ctrl_c_drains_it() {
    let folder = tempfile::tempdir().unwrap();
    let database = shared(Version::V15).expect("a server");
    assert_delivers(
        example_command("postgres_outbox", &folder).env("DATABASE_URL", database.url()),
    );
    assert_eq!(database.psql("select total from shop_order").unwrap(), "1999");
}

//! What ordinary operations on a PostgreSQL database do to each of its three sources.
//!
//! Each cell of the table is a test. In the copy, the relay either delivers all that was pending,
//! or it stops with the cause and `init` repairs it. The original keeps its slot and its events.

mod operations;
mod site;

use Outcome::{Delivers, Stops};
use site::{Site, Source};

enum Outcome {
    Delivers,
    /// The relay says this, and delivers after `init`.
    Stops(&'static str),
}

const COPIED: Outcome = Stops("the checkpoint comes from a copy of the database");
const NO_SLOT: Outcome = Stops("is gone, or this database is a copy");
const EMPTY: Outcome = Stops("postrider init");
const NO_RIGHTS: Outcome = Stops("the role lacks a privilege");

macro_rules! table {
    ($mark:literal $($operation:ident: $feed:expr, $wal:expr, $changes:expr;)*) => {$(
        mod $operation {
            use super::*;

            #[test]
            #[ignore = $mark]
            fn feed() {
                check_cell(Source::Feed, operations::$operation, &$feed);
            }

            #[test]
            #[ignore = $mark]
            fn wal() {
                check_cell(Source::Wal, operations::$operation, &$wal);
            }

            #[test]
            #[ignore = $mark]
            fn changes() {
                check_cell(Source::Changes, operations::$operation, &$changes);
            }
        }
    )*};
}

// Every change is tested against one operation of each kind.
table! {
    "needs: postgres"
    //                          feed       wal        changes
    restore_in_place:           Delivers,  Delivers,  COPIED;
    clone_base_backup:          Delivers,  Delivers,  NO_SLOT;
    restore_into_busy_clone:    Delivers,  Delivers,  COPIED;
    create_from_template:       Delivers,  Delivers,  NO_SLOT;
}

table! {
    "slow, needs: postgres"
    //                          feed       wal        changes
    restore_elsewhere:          Delivers,  Delivers,  COPIED;
    restore_without_rights:     NO_RIGHTS, NO_RIGHTS, NO_RIGHTS;
    restore_without_owner:      Delivers,  Delivers,  COPIED;
    restore_schema:             EMPTY,     EMPTY,     EMPTY;
    restore_data:               Delivers,  Delivers,  COPIED;
    restore_data_after_init:    Delivers,  Delivers,  COPIED;
    restore_into_clone:         Delivers,  Delivers,  COPIED;
    restore_data_into_clone:    Delivers,  Delivers,  COPIED;
    replicate_logically:        Delivers,  Delivers,  COPIED;
    truncate_all_tables:        EMPTY,     EMPTY,     EMPTY;
    rename_roles:               Delivers,  Delivers,  Delivers;
    rewrite_tables:             Delivers,  Delivers,  Delivers;
    stage_beside_production:    Delivers,  Delivers,  COPIED;
}

fn check_cell(source: Source, operation: fn(&mut Site) -> Site, outcome: &Outcome) {
    let mut original = Site::launch(source);
    let mut copy = operation(&mut original);
    // The application starts first. What it could commit must arrive, also across a repair.
    let written = copy.try_write();
    match outcome {
        Delivers => written.expect("the application can write"),
        Stops(cause) => {
            copy.expect_stop(cause);
            copy.init();
            copy.write();
        }
    }
    copy.deliver_and_go_on();
    copy.expect_health();
    if copy.is_same_database(&original) {
        return;
    }
    if copy.is_same_cluster(&original) {
        copy.remove();
    }
    drop(copy);
    original.expect_no_harm();
}

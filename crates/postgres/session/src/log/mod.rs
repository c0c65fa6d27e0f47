//! Slots, their streams and positions, for the sources that read the write-ahead log.
//!
//! A [`SlotStream`] never becomes a synchronous standby, and moves its slot only as far as the
//! caller acknowledges. The caller acknowledges only what is durable. The bytes of a
//! [`WalPosition`] are stored in checkpoints, so they never change.

mod liveness;
mod mark;
mod pacer;
mod position;
mod slot;
mod slot_stream;
mod snapshot;
mod stalls;

pub use liveness::{SILENCE, check_backend, describe_oldest_writer, end_reader, watch_backend};
pub use mark::LogMark;
pub use pacer::{Flow, ReadPacer};
pub use position::{PARTITION, WalPosition};
pub use slot::{
    SLOT_SUFFIX, SlotState, check_slot_unmoved, drop_slot, format_drop_sql, read_slot_state,
};
pub use slot_stream::{SlotStream, StreamRequest, advise_on_standby_names, read_status_interval};
pub use snapshot::Snapshot;
pub use stalls::StallWatch;

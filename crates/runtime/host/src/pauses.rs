//! Describes the pauses among the controls.

use postrider_core::{ActiveControl, ConsumerName, Control, Key, Notice, PartitionId, codes};

use crate::reason::quote_word;

/// Describes an active pause, and how to end it. `selection` is
/// [`Config::format_selection`](crate::config::Config::format_selection).
pub fn describe_pause(active: &ActiveControl, selection: &str) -> Option<Notice> {
    let control = &active.control;
    let (sink, partition, key) = split_pause(control)?;
    let origin = active.describe_origin();
    let parts = [
        ("sink", Some(sink.as_str())),
        ("partition", partition.map(PartitionId::as_str)),
        ("key", key.map(Key::as_str)),
    ];
    let flags = parts.into_iter().filter_map(|(name, value)| {
        // After a space, a value that begins with a hyphen would be read as a flag.
        let separator = if value?.starts_with('-') { '=' } else { ' ' };
        Some(format!(" --{name}{separator}{}", quote_word(value?)))
    });
    let remedy = format!("postrider resume{}{selection} ends the pause", String::from_iter(flags));
    let notice = codes::CONTROLS_PAUSED.notice(format!("{control} was paused {origin}"));
    Some(notice.with_remedy(remedy))
}

/// The sink, the partition and the key that a pause names.
type Paused<'a> = (&'a ConsumerName, Option<&'a PartitionId>, Option<&'a Key>);

/// Returns what `control` pauses, if it is a pause.
pub fn split_pause(control: &Control) -> Option<Paused<'_>> {
    match control {
        Control::Pause { sink, partition } => Some((sink, partition.as_ref(), None)),
        Control::PauseKey { sink, key } => Some((sink, None, Some(key))),
        _ => None,
    }
}

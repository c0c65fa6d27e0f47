//! Notices a list of members that is empty, or has lost most of them within a short time.
//!
//! Invariant: such a loss is reported until the members are back, or an operator reloads.

use std::time::Duration;

use postrider_adapter::fleet_codes::FLEET_SHRUNK;
use postrider_core::Notice;

/// How long the list's largest size is remembered. A loss that takes longer is assumed to be
/// intended.
const REMEMBERED_FOR: Duration = Duration::from_secs(600);

/// The largest recent size of the list.
#[derive(Default)]
pub(super) struct RecentSize {
    count: usize,
    at: Duration,
}

impl RecentSize {
    /// Records the list's current size. Returns a problem if the list is empty, or has less than
    /// half its recent size.
    pub(super) fn record_size(&mut self, count: usize, now: Duration) -> Option<Notice> {
        if count * 2 < self.count {
            let text = format!("the list has {count} members, and had {} before", self.count);
            return Some(FLEET_SHRUNK.notice(text).with_remedy(FLEET_SHRUNK.remedy));
        }
        if count >= self.count || now >= self.at + REMEMBERED_FOR {
            *self = Self { count, at: now };
        }
        describe_empty_list(count)
    }
}

/// Returns the problem of an empty list of members, if `count` is zero.
pub fn describe_empty_list(count: usize) -> Option<Notice> {
    let notice = FLEET_SHRUNK.notice("the list has no member, so nothing is delivered");
    (count == 0)
        .then(|| notice.with_remedy("check the folder, or the query and its login's rights"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list_problems(counts: &[usize], step: Duration) -> Vec<bool> {
        let mut size = RecentSize::default();
        (0..).zip(counts).map(|(n, count)| size.record_size(*count, step * n).is_some()).collect()
    }

    #[test]
    fn a_quick_loss_of_most_members_is_a_problem_until_they_are_back() {
        let found = list_problems(&[0, 10, 7, 4, 4, 10], Duration::from_secs(5));
        assert_eq!(found, [true, false, false, true, true, false]);
        assert_eq!(list_problems(&[10, 4, 4], REMEMBERED_FOR), [false, true, true]);
    }

    #[test]
    fn members_that_leave_slowly_are_no_problem() {
        assert_eq!(list_problems(&[16, 9, 5, 3, 2, 1], REMEMBERED_FOR), [false; 6]);
    }
}

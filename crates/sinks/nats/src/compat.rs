//! Names of earlier releases, so that programs written against them still compile.

use postrider_settings::SinkSettings;

use crate::NatsConfig;

impl NatsConfig {
    #[deprecated(note = "use `SinkSettings::check_beside`")]
    pub fn may_share_a_stream(&self, other: &Self) -> bool {
        self.check_beside(other, "").is_err()
    }
}

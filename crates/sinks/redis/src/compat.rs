//! Names of earlier releases, so that programs written against them still compile.

use postrider_settings::SinkSettings;

use crate::RedisConfig;

impl RedisConfig {
    #[deprecated(note = "use `SinkSettings::check_beside`")]
    pub fn meets(&self, other: &Self) -> bool {
        self.check_beside(other, "").is_err()
    }
}

//! The store on real servers: MySQL 9 by default; MariaDB, MySQL 8.0 and own servers in `slow`.
#![cfg(test)]

/// Runs functions of a server's version as tests, on each kind of server.
macro_rules! on_all_servers {
    ($($name:ident)*) => {
        on_all_servers!(@mysql V9 $($name)*);
        mod slow {
            use super::*;
            on_all_servers!(@mariadb MariaDb $($name)*);
            on_all_servers!(@on_8 V8 $($name)*);
        }
    };
    (@$module:ident $version:ident $($name:ident)*) => {
        mod $module {
            $(#[tokio::test]
            async fn $name() {
                super::$name(postrider_servers::mysql::Version::$version).await;
            })*
        }
    };
}

mod applications;
mod conformance;
#[cfg(feature = "kind")]
mod fleet;
mod locks;
mod slow;
mod support;
mod tail;

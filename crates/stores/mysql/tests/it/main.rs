//! The store on real servers: MySQL 9, and in the slow tests also MariaDB and MySQL 8.0.
#![cfg(test)]

/// Runs functions of a server's version as tests, on each kind of server.
macro_rules! on_all_servers {
    ($($(#[$mark:meta])* $name:ident)*) => {
        on_all_servers!(@mysql V9 $($(#[$mark])* $name)*);
        on_all_servers!(@mariadb MariaDb $(#[ignore = "matrix"] $name)*);
        on_all_servers!(@on_8 V8 $(#[ignore = "matrix"] $name)*);
        on_all_servers!(@on_8_4 V84 $(#[ignore = "matrix"] $name)*);
        on_all_servers!(@mariadb_11 MariaDb11 $(#[ignore = "matrix, needs: mariadb11"] $name)*);
    };
    (@$module:ident $version:ident $($(#[$mark:meta])* $name:ident)*) => {
        mod $module {
            $(#[tokio::test]
            $(#[$mark])*
            async fn $name() {
                super::$name(postrider_servers::mysql::Version::$version).await;
            })*
        }
    };
}

mod applications;
mod batches;
mod cancelled;
#[cfg(feature = "kind")]
mod catalogue;
mod checkpoint_round;
mod conformance;
mod copies;
mod driver;
#[cfg(feature = "kind")]
mod fleet;
mod locks;
mod neighbours;
mod servers;
mod sessions;
mod support;
mod tail;
mod upgrade;
mod ways;

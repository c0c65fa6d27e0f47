//! Runs a test on both versions of PostgreSQL.

/// Declares two tests for each function of a [`Version`](crate::postgres::Version): one on
/// PostgreSQL 15, with the attributes before the name, and one on 18 for `--full`.
#[macro_export]
macro_rules! on_both_versions {
    ($($(#[$mark:meta])* $name:ident)*) => {
        mod on_15 {
            $(#[tokio::test(flavor = "multi_thread")]
            $(#[$mark])*
            async fn $name() {
                super::$name($crate::postgres::Version::V15).await;
            })*
        }
        mod on_18 {
            $(#[tokio::test(flavor = "multi_thread")]
            #[ignore = "matrix"]
            async fn $name() {
                super::$name($crate::postgres::Version::V18).await;
            })*
        }
    };
}

//! Compiles the test suites for a real server only if `POSTRIDER_TEST_SQLSERVER` names one.
//!
//! Invariant: without a server, one ignored test stands for those suites, so that a report counts
//! them as not run.

fn main() {
    println!("cargo::rerun-if-env-changed=POSTRIDER_TEST_SQLSERVER");
    println!("cargo::rustc-check-cfg=cfg(sqlserver_named)");
    if std::env::var_os("POSTRIDER_TEST_SQLSERVER").is_some_and(|text| !text.is_empty()) {
        println!("cargo::rustc-cfg=sqlserver_named");
    }
}

//! MySQL and MariaDB do what tests of failures rely on.
#![cfg(test)]

use postrider_servers::mysql::{Options, Version};

fn fail_over(version: Version) {
    let primary = Options::new(version).tls().launch().unwrap();
    let database = primary.create_database().unwrap();
    let rows = || database.sql("SELECT n, hex(b) FROM t ORDER BY n").unwrap();
    database.sql("CREATE TABLE t (n INT PRIMARY KEY, b BLOB)").unwrap();
    database.sql("INSERT INTO t VALUES (1, x'00ff0d0a')").unwrap();
    primary.kill().unwrap();
    assert!(database.sql("SELECT 1").is_err());
    primary.start().unwrap();
    assert_eq!(rows(), "1|00FF0D0A", "a kill loses no commit");
    let dump = database.dump(&[]).unwrap();

    let replica = primary.launch_replica().unwrap();
    assert_eq!(replica.sql("mysql", "SELECT @@read_only").unwrap(), "1");
    replica.stop_replication().unwrap();
    database.sql("INSERT INTO t VALUES (2, '')").unwrap();
    replica.replace(&primary).unwrap();
    database.sql("INSERT INTO t VALUES (3, '')").unwrap();
    assert_eq!(rows(), "1|00FF0D0A\n3|", "a promotion loses the tail");

    database.restore(&dump).unwrap();
    assert_eq!(rows(), "1|00FF0D0A");
    drop(database);
    assert_eq!(replica.sql("mysql", "SHOW DATABASES LIKE 'test%'").unwrap(), "");
}

#[test]
#[ignore = "slow"]
fn mysql_8_is_killed_replaced_and_restored() {
    fail_over(Version::V8);
}

#[test]
#[ignore = "slow"]
fn mysql_9_is_killed_replaced_and_restored() {
    fail_over(Version::V9);
}

#[test]
#[ignore = "slow"]
fn mariadb_is_killed_replaced_and_restored() {
    fail_over(Version::MariaDb);
}

//! Stores that a release has filled open whole, and deliver the rest once and in order.

use super::cosmos::Account;
use super::folder::Folder;
use super::mysql::MySql;
use super::postgres::{Cluster, SOURCES};
use super::record::{check, write_record};
use super::scenario::fill;
use super::sqlite::Sqlite;
use crate::harness::Home;

#[test]
#[ignore = "needs: releases, postgres, mysql, cosmos"]
fn sqlite_opens_whole() {
    if let Some(folder) = Folder::find_lacking("sqlite.dump.gz") {
        let home = Home::new();
        let source = Sqlite(&home);
        let rest = fill(&home, &source);
        source.add_documents();
        write_record(&home, &source, &folder, &rest);
        folder.write_dump("sqlite.dump", &source.dump());
    }
    for folder in Folder::list_with("sqlite.dump.gz") {
        let home = Home::new();
        Sqlite(&home).execute(&folder.read_dump("sqlite.dump"));
        check(&home, &Sqlite(&home), &folder);
    }
}

#[test]
#[ignore = "needs: releases, postgres, mysql, cosmos"]
fn every_source_of_postgres_and_the_mirror_open_whole() {
    if let Some(folder) = Folder::find_lacking("postgres-cluster.json") {
        let home = Home::new();
        let cluster = Cluster::start();
        cluster.prepare_dump(&home);
        for source in SOURCES.map(|name| cluster.select_source(name)) {
            let rest = fill(&home, &source);
            write_record(&home, &source, &folder, &rest);
        }
        let mirror = std::fs::read_to_string(home.path("mirror.json")).expect("a mirror");
        folder.write("mirror.json", &mirror);
        cluster.dump(&folder);
    }
    for folder in Folder::list_with("postgres-cluster.json") {
        let home = Home::new();
        home.write("mirror.json", folder.read("mirror.json"));
        let cluster = Cluster::restore(&folder);
        for name in SOURCES.into_iter().filter(|name| folder.has(&format!("{name}.txt"))) {
            check(&home, &cluster.select_source(name), &folder);
        }
    }
}

#[test]
#[ignore = "needs: releases, postgres, mysql, cosmos"]
fn mysql_opens_whole() {
    if let Some(folder) = Folder::find_lacking("mysql.dump.gz") {
        let home = Home::new();
        let source = MySql::start(&home);
        let rest = fill(&home, &source);
        source.add_documents();
        write_record(&home, &source, &folder, &rest);
        folder.write_dump("mysql.dump", &source.dump());
    }
    for folder in Folder::list_with("mysql.dump.gz") {
        let home = Home::new();
        let source = MySql::start(&home);
        source.restore(&folder.read_dump("mysql.dump"));
        check(&home, &source, &folder);
    }
}

#[test]
#[ignore = "needs: releases, postgres, mysql, cosmos"]
fn cosmos_opens_whole() {
    const FILES: [&str; 2] = ["cosmos-orders.jsonl", "cosmos-leases.jsonl"];
    if let Some(folder) = Folder::find_lacking(FILES[1]) {
        let home = Home::new();
        let account = Account::start();
        account.add_documents();
        let rest = fill(&home, &account);
        write_record(&home, &account, &folder, &rest);
        FILES.iter().zip(account.dump()).for_each(|(file, text)| folder.write(file, &text));
    }
    for folder in Folder::list_with(FILES[1]) {
        let account = Account::start();
        account.restore(&folder.read(FILES[0]), &folder.read(FILES[1]));
        check(&Home::new(), &account, &folder);
    }
}

//! Files with several routes or a fleet, from their text to each member's sinks.

use std::sync::Arc;

use postrider_kinds::KINDS;
use postrider_settings::{Lookup, Problems, Section};
use tempfile::TempDir;

use super::{Config, Deployment, FleetTemplate, Member, MemberList, Requirement};

const ALL: Requirement = Requirement::SourceAndSinks;

const ROUTES: &str = "\
relay = { lease_ttl = '9s', retention = '1d' }
[[route]]
name = 'a'
source = { kind = 'sqlite', url = 'a.db' }
sink = [{ kind = 'jsonl', path = 'a', rotate_age = '1m' }]
[[route]]
name = 'b'
relay.retention = 'off'
source = { kind = 'sqlite', url = 'b.db' }
sink = [{ kind = 'webhook', url = 'https://example.com', unsigned = true }]
";

const FLEET: &str = "\
[fleet]
folder = 'members'
[source]
kind = 'sqlite'
url = '{member}.db'
[[sink]]
kind = 'webhook'
url = 'https://example.com/{label.zone}/{member}/{topic}'
unsigned = true
";

struct Home(TempDir);

impl Home {
    fn new() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        std::fs::create_dir(folder.path().join("members")).expect("created");
        Self(folder)
    }

    fn path(&self, name: &str) -> std::path::PathBuf {
        self.0.path().join(name)
    }

    fn write(&self, name: &str, text: impl AsRef<[u8]>) {
        std::fs::write(self.path(name), text).expect("written");
    }

    fn load(&self, text: &str) -> Result<Deployment, Problems> {
        self.write("p.toml", text);
        let all = super::load_deployment(KINDS, &self.path("p.toml"), ALL, Lookup::Resolve)?;
        all.check_sinks().map(|()| all)
    }

    fn load_fleet(&self, text: &str) -> Arc<FleetTemplate> {
        let Deployment::Fleet(fleet) = self.load(text).expect("valid") else { panic!("no fleet") };
        fleet
    }

    fn load_query(&self, sql: &str) -> Arc<FleetTemplate> {
        self.write("control.db", "");
        let list = format!("query = {sql:?}\ncontrol.url = 'control.db'");
        self.load_fleet(&FLEET.replace("folder = 'members'", &list))
    }
}

async fn read_list(fleet: &Arc<FleetTemplate>) -> MemberList {
    let mut list = MemberList::default();
    list.refresh(fleet).await.expect("readable");
    list
}

fn list_names(list: &MemberList) -> Vec<&str> {
    list.members.keys().map(String::as_str).collect()
}

fn list_urls(config: &Config) -> [String; 2] {
    let find = |section: &Section| section.find("url").expect("a URL");
    [&config.source.section, &config.sinks[0].chosen.section].map(find)
}

#[test]
fn each_route_has_its_own_sections_and_the_shared_ones() {
    let home = Home::new();
    let all = home.load(ROUTES).expect("valid");
    let shown = all.describe_settings();
    for (index, name, retention) in [(0, "a", "1d"), (1, "b", "off")] {
        let route = &shown["route"][index];
        assert_eq!(route["name"], name);
        assert_eq!(route["relay"]["lease_ttl"], "9s");
        assert_eq!(route["relay"]["retention"], retention);
        let again = all.configs()[index].load_again().expect("valid");
        assert_eq!(again.sinks[0].chosen.section.route(), Some(name));
        assert_eq!(again.sinks[0].chosen.section.member(), Some(name));
        assert_eq!(again.source.section.selection(), format!(" --route {name}"));
        let alone = again.read_as_single().expect("unchanged").to_string();
        let alone = super::from_text(KINDS, &alone, "alone", ALL).expect("valid");
        assert_eq!(alone.compute_fingerprint(), again.compute_fingerprint());
    }
    assert!(shown["log"].is_object() && shown["route"][0]["log"].is_null());
    assert!(all.list_weak_settings()[0].starts_with("route[1].sink[0].unsigned: "));
}

#[test]
fn one_route_loads_without_the_secrets_of_the_others() {
    let home = Home::new();
    assert!(home.load(&ROUTES.replace("b.db", "file:absent")).is_err());
    let load = |name| super::load(KINDS, &home.path("p.toml"), Some(name), ALL, Lookup::Resolve);
    assert_eq!(load("a").expect("valid").route(), Some("a"));
    assert!(load("c").err().expect("unknown").to_string().contains("the file has a, b"));
}

#[test]
fn a_mistake_in_either_shape_is_reported_once_at_its_line() {
    let home = Home::new();
    for (text, old, new, line, key) in [
        (ROUTES, "'9s'", "9", 1, "relay.lease_ttl"),
        (ROUTES, "name = 'b'", "name = 'a'", 7, "route[1].name"),
        (ROUTES, "name = 'b'", "name = 'b/c'", 7, "route[1].name"),
        (ROUTES, "name = 'b'", "", 6, "route[1].name"),
        (ROUTES, "relay.retention", "log.level", 8, "route[1].log"),
        (ROUTES, "b.db", "./a.db", 9, "route[1].source.url"),
        (ROUTES, "https:", "ftp:", 10, "route[1].sink[0].url"),
        (ROUTES, "sink = [{ kind = 'w", "# ", 6, "route[1].sink"),
        (ROUTES, "true }]", "true }]\n[[sink]]", 11, "sink"),
        (FLEET, "folder = 'members'", "", 1, "fleet.folder"),
        (FLEET, "folder =", "query =", 2, "fleet.query"),
        (FLEET, "[source]", "control.url = 1\n[source]", 3, "fleet.control.url"),
        (FLEET, "[source]", "[serve]\n[source]", 3, "serve"),
        (FLEET, "{member}.db", "{tenant}.db", 5, "source.url"),
        (FLEET, "label.", "lable.", 8, "sink[0].url"),
        (FLEET, "{label.zone}", "{tpoic}", 8, "sink[0].url"),
        (FLEET, "{topic}", "{tpoic}", 8, "sink[0].url"),
        (FLEET, "true", "true\nname = '{member}'", 10, "sink[0].name"),
    ] {
        let problems = home.load(&text.replace(old, new)).err().expect(new);
        let found = problems.list().iter().map(|it| (it.place.expect("a place").line, &*it.key));
        assert_eq!(Vec::from_iter(found), [(line, key)], "{problems}");
    }
}

#[tokio::test]
async fn a_member_gets_its_values_its_labels_and_its_own_secrets() {
    let home = Home::new();
    let fleet = home.load_fleet(&format!("{FLEET}headers.x = 'file:{{member}}.secret'"));
    home.write("a.secret", "hunter2");
    home.write("address", "other.db");
    let text = "\u{feff}[source]\r\nurl = 'file:address'\r\npartitions = 3\r\n[labels]\r\n\
                Zone = 'eu/1'\r\ntoken = 7\r\n";
    home.write("members/a.TOML", Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes)));
    let config = fleet.find_member("a").await.expect("valid");
    assert_eq!(list_urls(&config), ["other.db", "https://example.com/eu%2F1/a/{topic}"]);
    let labels = Vec::from_iter(config.member().expect("a member").labels());
    assert_eq!(labels, [("Zone", "eu/1"), ("token", "<hidden>")]);
    assert_eq!((config.route(), config.source.section.route()), (Some("a"), None));
    assert_eq!(config.source.section.selection(), " --member a");
    let shown = config.describe_settings();
    assert_eq!([&shown["source"]["partitions"], &shown["source"]["readers"]], [3, 1]);
    let alone = config.read_as_single().expect("unchanged");
    assert_eq!(alone["sink"][0]["headers"]["x"].as_str(), Some("hunter2"));
    let alone = super::from_text(KINDS, &alone.to_string(), "alone", ALL).expect("valid");
    assert_eq!(list_urls(&alone), list_urls(&config));
}

#[tokio::test]
async fn a_bad_file_is_reported_at_its_own_line_and_hurts_no_other() {
    let home = Home::new();
    let fleet = home.load_fleet(&FLEET.replace("url = '{member}.db'", ""));
    let cases = [
        ("a", "source.url = 'postgres://u:hunter2@h'\nlabels.zone = 1", ":1:14: source.url: "),
        ("b", "labels.zone = 1", ": source.url: is missing"),
        ("c", "source.url = 'c'", ": labels.zone: is missing"),
        ("d", "source.url = 'd'\nlabels.zone = '..'", ":2:15: labels.zone: "),
        ("e", "\nsource.synchronous = 'off'", ":2:22: source.synchronous: a member can set only"),
        ("f", "url = 'hunter2", ":1:15: not TOML"),
        ("g", "url = 'g'", ":1:1: url: is in no section"),
        ("h h", "", ": the member's name is invalid"),
        ("i", "source.partitions = 'hunter2'", ":1:21: source.partitions: "),
    ];
    cases.iter().for_each(|(name, text, _)| home.write(&format!("members/{name}.toml"), text));
    for name in ["good.toml", ".#good.toml", "good.toml~", "README.md", "j.yaml"] {
        home.write(&format!("members/{name}"), "source.url = 'good'\nlabels.zone = 1");
    }
    let list = read_list(&fleet).await;
    assert_eq!(list_names(&list), ["good"]);
    assert_eq!(list.refused.len(), cases.len() + ["j.yaml"].len());
    for (name, _, cause) in cases {
        let text = &list.refused[name];
        assert!(text.contains(&format!("members/{name}.toml{cause}")), "{text}");
        assert!(!text.contains("hunter2"), "{text}");
    }
}

#[tokio::test]
async fn an_unreadable_list_changes_no_member_and_a_bad_entry_stops_its_own() {
    let home = Home::new();
    let fleet = home.load_fleet(FLEET);
    for name in ["broken", "changed", "commented", "emptied", "removed"] {
        home.write(&format!("members/{name}.toml"), "labels.zone = 1");
    }
    let mut list = read_list(&fleet).await;
    let before = list.members.clone();
    std::fs::rename(home.path("members"), home.path("away")).expect("moved");
    assert_eq!(list.refresh(&fleet).await.expect_err("away").code_id(), Some("fleet.list"));
    std::fs::rename(home.path("away"), home.path("members")).expect("moved");
    assert!(!list.refresh(&fleet).await.expect("readable"));

    home.write("members/broken.toml", "labels.zo");
    home.write("members/changed.toml", "labels.zone = 2");
    home.write("members/commented.toml", "# new\nlabels.zone = 1");
    home.write("members/emptied.toml", "");
    std::fs::remove_file(home.path("members/removed.toml")).expect("removed");
    assert!(list.refresh(&fleet).await.expect("readable"));
    assert_eq!(list_names(&list), ["changed", "commented"]);
    assert_eq!(Vec::from_iter(list.refused.keys()), ["broken", "emptied"]);
    for (name, member) in &list.members {
        assert_eq!(Arc::ptr_eq(member, &before[name]), name != "changed", "{name}");
    }
}

#[cfg(unix)]
#[tokio::test]
async fn the_links_of_a_kubernetes_volume_are_followed() {
    use std::os::unix::fs::symlink;
    let home = Home::new();
    let fleet = home.load_fleet(FLEET);
    symlink("..data/a.toml", home.path("members/a.toml")).expect("linked");
    let mut list = MemberList::default();
    for zone in ["1", "2"] {
        std::fs::create_dir(home.path(&format!("members/..{zone}"))).expect("created");
        home.write(&format!("members/..{zone}/a.toml"), format!("labels.zone = {zone}"));
        symlink(format!("..{zone}"), home.path("members/..new")).expect("linked");
        std::fs::rename(home.path("members/..new"), home.path("members/..data")).expect("moved");
        list.refresh(&fleet).await.expect("readable");
        assert_eq!(Vec::from_iter(list.members["a"].labels()), [("zone", zone)]);
        assert!(list.refused.is_empty(), "{:?}", list.refused);
    }
}

#[tokio::test]
async fn of_two_members_on_one_outbox_only_an_earlier_one_runs() {
    let home = Home::new();
    let fleet = home.load_fleet(FLEET);
    home.write("members/b.toml", "labels.zone = 1");
    let mut list = read_list(&fleet).await;
    home.write("members/a.toml", "labels.zone = 1\nsource.url = 'sqlite:./b.db'");
    list.refresh(&fleet).await.expect("readable");
    assert_eq!(list_names(&list), ["b"]);
    assert_eq!(list.refused["a"].code_id(), Some("fleet.same-database"));
    assert!(read_list(&fleet).await.members.is_empty());
    let text = fleet.find_member("a").await.err().expect("refused").to_string();
    assert!(text.contains("the same outbox as the member b"), "{text}");
}

#[tokio::test]
async fn a_new_template_is_refused_if_it_would_stop_most_members() {
    let home = Home::new();
    home.write("members/a.toml", "labels = { zone = 1, tier = 1 }");
    home.write("members/b.toml", "labels.zone = 1");
    let list = read_list(&home.load_fleet(FLEET)).await;
    for text in [FLEET.to_owned(), FLEET.replace("'members'", "'absent'")] {
        for (old, new, is_taken) in
            [("zone", "tier", true), ("zone", "zoen", false), ("{member}.db", "one.db", false)]
        {
            let result = list.check_template(&home.load_fleet(&text.replace(old, new))).await;
            assert_eq!(result.is_ok(), is_taken, "{new}: {result:?}");
        }
    }
}

#[tokio::test]
async fn the_texts_of_a_row_are_never_looked_up_or_filled_in() {
    let home = Home::new();
    let fleet = home.load_query(
        "SELECT column1 AS Name, column2 AS url, column3 AS zone FROM (VALUES \
         ('a ', 'env:PATH', '$' || '{PATH}{key}'), (7, '{member}', 'env:PATH'), ('b', NULL, 1), \
         ('u:hunter2@h', 'x', 1), ('twice', 'y', 1), ('twice', 'z', 1))",
    );
    let list = read_list(&fleet).await;
    assert_eq!(Vec::from_iter(list.refused.keys()), ["row 4", "twice"]);
    assert!(!format!("{:?}", list.refused).contains("hunter2"));
    for (name, url, zone) in [
        ("a", "env:PATH", "%24%7BPATH%7D%7Bkey%7D"),
        ("7", "{member}", "env%3APATH"),
        ("b", "b.db", "1"),
    ] {
        let config = fleet.configure(&list.members[name]).expect("valid");
        let hook = format!("https://example.com/{zone}/{name}/{{topic}}");
        assert_eq!(list_urls(&config), [url, &hook]);
        assert_eq!(config.read_as_single().is_err(), name == "a");
    }
}

#[tokio::test]
async fn a_query_that_fails_or_lacks_names_removes_no_member() {
    let home = Home::new();
    let mut list = read_list(&home.load_query("SELECT 'a' AS name, 1 AS zone")).await;
    for (sql, cause) in [
        ("SELECT name FROM absent", "absent"),
        ("SELECT 1 AS id", "no column `name`"),
        ("SELECT 1 AS name, 'hunter2' || 1", "column 2 has no name"),
    ] {
        let text = list.refresh(&home.load_query(sql)).await.expect_err(sql).chain();
        assert!(text.contains(cause) && !text.contains("hunter2"), "{text}");
        assert_eq!(list_names(&list), ["a"]);
    }
}

fn configure_row(template: &str, cell: (&str, &str)) -> Result<Config, Problems> {
    let text = FLEET.replace("sqlite", "postgres-feed").replace("{member}.db", template);
    let member = Member::parse_row("a", &[cell, ("zone", "1")], &["url"]).expect("valid");
    Home::new().load_fleet(&text).configure(&member)
}

#[test]
fn a_row_or_a_label_weakens_a_url_only_as_the_template_does() {
    let weak = "postgres://u@localhost/a?sslmode=require";
    for (template, cell, is_refused) in [
        ("postgres://u@localhost/d", ("url", weak), true),
        ("{label.x}", ("x", weak), true),
        ("postgres://u@localhost/d?sslmode={label.x}", ("x", "require"), true),
        ("postgres://u@localhost/d?sslmode=require", ("url", weak), false),
    ] {
        let text = configure_row(template, cell).err().map(|problems| problems.to_string());
        assert_eq!(text.map(|it| it.contains("a protection")), is_refused.then_some(true));
    }
}

#[test]
fn spellings_of_one_address_are_one_outbox() {
    let [name, number, other] = ["LocalHost", "127.0.0.1:5432", "localhost:5433"].map(|host| {
        configure_row("postgres://u@{label.x}/d", ("x", host)).expect("valid").source.identify()
    });
    assert_eq!(name, number);
    assert_ne!(name, other);
}

//! The SQL that applications call: functions, procedures, and what writers insert into.

use postrider_servers::postgres::{self, Version};
use postrider_store_sqlite::rusqlite::Connection;

use super::build::{find_freeze_folder, list_sources, read_source, run};
use super::frozen::{Lines, assert_kept, compare};
use super::sqlite::select_texts;
use crate::harness::Home;

struct Routine {
    name: String,
    /// Each is a name and a type, and may end with ` = DEFAULT`.
    arguments: Vec<String>,
    result: String,
}

impl Routine {
    /// Returns its line with the first `count` arguments, and no defaults before `required`.
    fn format(&self, count: usize, required: usize) -> String {
        let arguments = self.arguments[..count].iter().enumerate().map(|(at, text)| {
            let bare = text.split_once(" = ").map_or(&**text, |(bare, _)| bare);
            if at < required { bare } else { &**text }
        });
        let line =
            format!("{}({}) {}", self.name, Vec::from_iter(arguments).join(", "), self.result);
        line.trim_end().to_owned()
    }

    /// Returns whether callers of this line still work. A default or defaulted argument may be new.
    fn can_replace(&self, line: &str) -> bool {
        let needed = self.arguments.iter().rposition(|text| !text.contains(" = "));
        let mut counts = needed.map_or(0, |last| last + 1)..=self.arguments.len();
        counts.any(|count| (0..=count).any(|bare| self.format(count, bare) == line))
    }
}

/// Only the routines that a release's pages name are frozen. The others are internal.
fn compare_routines(scope: &str, routines: &[Routine], pages: &str) {
    let is_named = |routine: &&Routine| {
        let name = routine.name.split(':').next().unwrap_or_default();
        pages.match_indices(name).any(|(at, _)| {
            pages[..at].ends_with(['`', '.', '['])
                && !pages[at + name.len()..].starts_with(|c: char| c.is_alphanumeric() || c == '_')
        })
    };
    let named = routines.iter().filter(is_named);
    let lines = named.map(|routine| routine.format(routine.arguments.len(), 0)).collect();
    let is_kept = |line: &str| routines.iter().any(|routine| routine.can_replace(line));
    assert_kept(&compare("sql", scope, &lines, is_kept));
}

/// Returns the users' pages about a database while a release is frozen, and nothing otherwise.
fn read_pages(database: &str) -> String {
    let places = ["docs", "samples/sqlserver-feeds", "crates/stores/sqlserver/README.md"];
    let paths = find_freeze_folder().map(|_| places.map(list_sources).concat()).unwrap_or_default();
    let own = paths.iter().filter(|path| path.contains(database) && !path.contains("/design/"));
    own.filter_map(|path| read_source(path)).collect()
}

/// Returns the headings and tables of a release's reference of SQL functions, if it has one. The
/// text between them may name internal functions.
fn read_function_names() -> Option<String> {
    let paths = find_freeze_folder().map(|_| list_sources("docs"))?;
    let page = read_source(paths.iter().find(|path| path.ends_with("-functions.md"))?)?;
    Some(page.lines().filter(|line| line.starts_with("### ") || line.starts_with("| [")).collect())
}

#[test]
#[ignore = "needs: releases, postgres"]
fn the_functions_of_postgres_are_kept() {
    let database = postgres::shared(Version::V15).expect("a database");
    let home = Home::new();
    let config = format!("[source]\nkind = 'postgres-feed'\nurl = '{}'", database.url());
    home.write("postrider.toml", config);
    run(&home, "init").expect(0);
    let rows = database.psql(
        "SELECT proname, pg_get_function_arguments(oid), pg_get_function_result(oid)
        FROM pg_proc WHERE pronamespace = 'postrider'::regnamespace",
    );
    let parse = |row: &str| {
        let [name, arguments, result]: [&str; 3] =
            row.split('|').collect::<Vec<_>>().try_into().expect(row);
        let arguments = split_arguments(&arguments.replace(" DEFAULT ", " = "));
        Routine { name: name.to_owned(), arguments, result: format!("returns {result}") }
    };
    let routines: Vec<_> = rows.expect("functions").lines().map(parse).collect();
    let pages = read_function_names().unwrap_or_else(|| read_pages("postgres"));
    compare_routines("postgres: ", &routines, &pages.replace("NAME_", "outbox_"));
}

/// Splits at the commas that are outside of parentheses.
fn split_arguments(text: &str) -> Vec<String> {
    let mut depth = 0;
    let parts = text.split(|letter: char| {
        depth += i32::from(letter == '(') - i32::from(letter == ')');
        letter == ',' && depth == 0
    });
    parts.map(str::trim).filter(|part| !part.is_empty()).map(str::to_owned).collect()
}

#[test]
#[ignore = "needs: releases"]
fn the_procedures_of_sql_server_are_kept() {
    let home = Home::new();
    let url = "Server=127.0.0.1,1;Database=shop;User ID=relay;Password=example";
    home.write("postrider.toml", format!("[source]\nkind = 'sqlserver'\nurl = '{url}'"));
    // The script runs each definition as a string, in which quotes are doubled.
    let script = run(&home, "init --sql").expect(0).out.replace("''", "'");
    let code = script.lines().map(|line| line.split("--").next().unwrap_or_default());
    let code = Vec::from_iter(code.flat_map(str::split_whitespace)).join(" ");
    let mut routines = Vec::new();
    for kind in ["procedure", "function"] {
        for definition in code.split(&format!("create {kind} [postrider].[")).skip(1) {
            let (name, rest) = definition.split_once(']').expect("a name");
            let head = rest.split(" as ").next().unwrap_or_default();
            let head = head.split(" with ").next().unwrap_or_default();
            let (arguments, result) = match head.split_once(") returns ") {
                Some((arguments, result)) => (&arguments[1..], format!("returns {result}")),
                None => (head, String::new()),
            };
            // Releases also wrote this type with its default precision.
            let spelt_out = split_arguments(&arguments.replace("timeoffset", "timeoffset(7)"));
            routines.push(Routine {
                name: name.to_owned(),
                arguments: spelt_out,
                result: result.clone(),
            });
            // A template stands for one routine for each type of position.
            for position in ["binary(16)", "bigint"] {
                let arguments = split_arguments(&arguments.replace("{P_type}", position));
                routines.push(Routine { name: name.to_owned(), arguments, result: result.clone() });
            }
        }
    }
    compare_routines("sqlserver: ", &routines, &read_pages("sqlserver"));
}

#[test]
#[ignore = "needs: releases"]
fn the_procedures_of_mysql_are_kept() {
    let script = run(&Home::new(), "init --sql --database mysql").expect(0).out;
    let code = Vec::from_iter(script.split_whitespace()).join(" ");
    let parse = |definition: &str| {
        let (name, rest) = definition.split_once('(').expect("a name");
        let head = rest.split(" BEGIN ").next().unwrap_or_default();
        let arguments = split_arguments(head.rsplit_once(')').expect("arguments").0);
        Routine { name: name.to_owned(), arguments, result: String::new() }
    };
    let definitions = code.split("CREATE PROCEDURE IF NOT EXISTS ").skip(1);
    // The page shows this one only in a call.
    let pages = read_pages("mysql").replace("CALL postrider_grant", "`postrider_grant");
    compare_routines("mysql: ", &Vec::from_iter(definitions.map(parse)), &pages);
}

#[test]
#[ignore = "needs: releases"]
fn the_columns_that_writers_of_sqlite_use_are_kept() {
    let home = Home::new();
    run(&home, "init --source app.db").expect(0);
    let columns = select_texts(
        &Connection::open(home.path("app.db")).expect("opened"),
        "SELECT t.name || '.' || c.name || ' ' || c.type
        FROM sqlite_schema AS t, pragma_table_info(t.name) AS c
        WHERE t.type = 'view' OR t.name IN ('postrider_document', 'postrider_inbox')",
    );
    assert_kept(&compare("sql", "sqlite: ", &Lines::from_iter(columns), |_| false));
}

#[test]
#[ignore = "needs: releases"]
fn only_a_new_default_keeps_a_signature() {
    let arguments = split_arguments("a numeric(3, 1), b text = 'x', c text = NULL");
    let routine = Routine { name: "f".to_owned(), arguments, result: String::new() };
    for kept in ["f(a numeric(3, 1))", "f(a numeric(3, 1), b text)"] {
        assert!(routine.can_replace(kept), "{kept}");
    }
    for broken in ["f()", "f(a numeric(3, 1), b text = 'y')", "f(a numeric(3, 1), c text)"] {
        assert!(!routine.can_replace(broken), "{broken}");
    }
}

//! If a file protects anything, only a person who names a table lets its data out.

use postrider_servers::postgres::{Options, Version};

use crate::harness::Home;

#[test]
#[ignore = "needs: postgres"]
fn a_plain_init_approves_nothing_and_a_named_table_arrives_whole() {
    let server = Options::new(Version::V15).launch().expect("a server");
    let sql = |sql: &str| server.psql("postgres", sql).expect(sql);
    let home = Home::new();
    let text = format!(
        "[source]\nkind = 'postgres-changes'\nurl = '{}'\nstrict = true\n\
         [[source.table]]\nname = 'public.*'\n\
         [[sink]]\nkind = 'jsonl'\npath = 'out'",
        server.url("postgres", "postgres")
    );
    home.write("postrider.toml", text);
    sql("CREATE TABLE person (id int PRIMARY KEY, fax text)");
    home.postrider(&["init", "--approve", "persn"]).expect(1).expect_stderr(&["no such table"]);
    home.postrider(&["init", "--approve", "person"]).expect(0);
    home.postrider(&["run", "--once"]).expect(0);

    sql("ALTER TABLE person ADD email text; INSERT INTO person VALUES (2, 'new-fax', 'new-mail')");
    sql("CREATE TABLE backup (password text PRIMARY KEY)");
    let preview = home.postrider(&["init", "--tables"]).expect(0).out;
    for part in ["--approve public.person", "[\"email\"]", "public.backup", "[\"password\"]"] {
        assert!(preview.contains(part), "{part}: {preview}");
    }
    home.postrider(&["init"]).expect(0);
    home.postrider(&["run", "--once"]).expect(7);
    let sent = home.read_lines("out");
    assert!(sent.contains("new-fax") && !sent.contains("new-mail"), "{sent}");
    assert!(
        home.postrider(&["status", "--check"]).expect(1).out.contains("--approve public.person")
    );

    home.postrider(&["init", "--approve", "public.person"]).expect(0);
    sql("INSERT INTO backup VALUES ('hunter2')");
    home.postrider(&["run", "--once"]).expect(7).expect_stderr(&["--approve public.backup"]);
    let sent = home.read_lines("out");
    let found = ["new-mail", "hunter2"].map(|value| sent.contains(value));
    assert_eq!(found, [true, false], "{sent}");
    let history = home.postrider(&["history"]).expect(0).out;
    assert_eq!(history.matches("approve").count(), 2, "{history}");
    assert!(history.contains("email") && !history.contains("backup"), "{history}");
}

//! `replay` on PostgreSQL: where a replay without `--to` ends.

use postrider_servers::postgres::{Options, Version};

use crate::harness::Home;

#[test]
#[ignore = "needs: postgres"]
fn the_first_replay_covers_every_committed_row_whatever_its_time() {
    let server = Options::new(Version::V15).launch().expect("a server");
    // Without `created_at`, a row gets its time when it is first read. With it, these rows look as
    // if the database's clock were ahead.
    for (kind, time) in [("postgres-wal", ""), ("postgres-feed", r#", "created_at": "ahead""#)] {
        let database = server.create_database().expect("a database");
        let home = Home::new();
        let init = |kind: &str, outbox: &str| {
            let config = format!(
                "[source]\nkind = '{kind}'\nurl = '{}'\noutbox = '{outbox}'\n\
                 [[sink]]\nkind = 'jsonl'\npath = 'events.jsonl'\nfrom = 'oldest'\n",
                database.url()
            );
            home.write("postrider.toml", config);
            home.postrider(&["init"]).expect(0);
        };
        init("postgres-feed", "outbox");
        let adopt = format!(
            r#"create table ob (id bigserial primary key, key text default 'k',
                topic text default 't', type text default 'T', payload text default '',
                ahead timestamptz default now() + interval '1 hour');
            select postrider.adopt_table('ob', '{{"key": "key", "topic": "topic"{time}}}', false)"#
        );
        database.psql(&adopt).expect("adopted");
        init(kind, "ob");
        database.psql("insert into ob (key) values ('a'), ('b')").expect("inserted");
        let start = ["replay", "--from", "1h", "--json"];
        let replay = |to: &[&str]| home.postrider(&[&start[..], to].concat()).expect(0).json();
        assert_eq!(replay(&[])["published"], 2, "{kind}");
        assert_eq!(replay(&["--to", "30m"])["published"], 0, "{kind}");
    }
}

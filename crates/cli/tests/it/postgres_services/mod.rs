//! PostgreSQL as people run it: their connection strings and logins, and what services withhold.

mod fixture;
mod gateway;
mod tokens;

use postrider_servers::postgres::{Options, Version};

use self::fixture::{CHANGES, FEED, Fixture, WAL};
use self::gateway::start_gateway;

#[test]
#[ignore = "needs: postgres"]
fn the_password_comes_from_the_url_a_setting_a_variable_or_the_password_file() {
    let mut fixture = Fixture::launch(Options::new(Version::V15).password("other"));
    fixture.run_sql("ALTER ROLE app PASSWORD 's3:cr@t'");
    let port = fixture.server.port();
    fixture.variables.push(("HOME", fixture.home.path("").display().to_string()));
    fixture.configure(FEED, port, "");
    assert!(fixture.run(&["init"], 3).contains("PGPASSWORD or .pgpass"));
    fixture.home.write(".pgpass", format!("*:1:*:*:no\r\n127.0.0.1:{port}:*:app:s3\\:cr@t\r\n"));
    fixture.run(&["init"], 0);

    // Each way below overrides the one before.
    fixture.home.write(".pgpass", "*:*:*:*:wrong");
    fixture.variables.extend([
        ("PGPASSWORD", "s3:cr@t".into()),
        ("PGHOST", "127.0.0.1".into()),
        ("PGPORT", port.to_string()),
        ("PGUSER", "app".into()),
    ]);
    fixture.configure_url(FEED, "postgres:///postgres", "");
    fixture.run(&["init"], 0);
    fixture.variables.extend([("PGPASSWORD", "wrong".into()), ("PW", "s3:cr@t".into())]);
    fixture.configure(FEED, port, "password = 'env:PW'");
    fixture.run(&["init"], 0);
    let npgsql = format!("Host=127.0.0.1;Port={port};DB=postgres;UID=app;PWD=s3:cr@t;Pooling=true");
    fixture.configure_url(FEED, &npgsql, "");
    let said = fixture.run(&["init"], 0);
    assert!(said.contains("ignored: Pooling") && !said.contains("s3:"), "{said}");
    fixture.configure_url(FEED, &npgsql, "password = 'env:PW'");
    assert!(fixture.run(&["init"], 2).contains("the url has a password too"));
}

#[test]
#[ignore = "needs: postgres"]
fn neons_pooler_serves_the_feed_and_is_named_for_the_log() {
    let fixture = Fixture::launch(Options::new(Version::V15));
    let port = start_gateway(fixture.server.port(), |startup, _| {
        let refusal = ("XX000", "unsupported startup parameter in options: statement_timeout");
        startup.contains("options").then_some(refusal)
    });
    fixture.configure(FEED, port, "password = 'any'");
    drop(fixture.start_relay());
    fixture.configure(WAL, port, "password = 'any'");
    fixture.run(&["init"], 0);
    assert!(fixture.run(&["doctor"], 1).contains("does not work through this pooler"));
}

#[test]
#[ignore = "slow, needs: postgres"]
fn a_server_on_windows_gets_all_settings_but_the_one_that_it_refuses() {
    for kind in [WAL, CHANGES] {
        let fixture = Fixture::launch(Options::new(Version::V15));
        let (sender, logins) = std::sync::mpsc::channel();
        let port = start_gateway(fixture.server.port(), move |startup, _| {
            let is_refused = startup.contains("client_connection_check_interval");
            let _ = sender.send(!is_refused && startup.contains("postrider.session"));
            is_refused.then_some(("22023", "invalid value for parameter"))
        });
        fixture.configure(kind, port, "password = 'any'");
        drop(fixture.start_relay());
        assert!(logins.try_iter().any(|has_settings| has_settings));
    }
}

#[test]
#[ignore = "slow, needs: postgres"]
fn every_command_of_the_feed_works_without_the_wal_and_control_functions() {
    let fixture = Fixture::launch(Options::new(Version::V18));
    fixture.run_sql(
        "DO $$ BEGIN EXECUTE (SELECT format('REVOKE ALL ON FUNCTION %s FROM PUBLIC',
            string_agg(oid::regprocedure::text, ',')) FROM pg_proc
            WHERE proname ~ '^pg_(control_|.*wal)'); END $$",
    );
    fixture.configure(FEED, fixture.server.port(), "");
    let _relay = fixture.start_relay();
    for command in ["init", "status", "doctor"] {
        let said = fixture.run(&[command], 0);
        assert!(said.contains("withholds its system identifier"), "{command}: {said}");
    }
    fixture.run(&["probe", "--events", "100"], 0);
    fixture.run(&["prune", "--keep", "0s"], 0);
    fixture.run_sql("GRANT EXECUTE ON FUNCTION pg_control_system TO PUBLIC");
    fixture.server.restart(postrider_servers::postgres::Shutdown::Fast).expect("restarted");
    fixture.place_order();
    fixture.wait_for_all_orders();
    for kind in [WAL, CHANGES] {
        fixture.configure(kind, fixture.server.port(), "");
        let said = fixture.run(&["init"], 3);
        assert!(said.contains("withholds its timeline"), "{said}");
        assert!(said.contains("rds.logical_replication"), "{said}");
    }
}

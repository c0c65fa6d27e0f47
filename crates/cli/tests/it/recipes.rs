//! The recipes that use the binary print what their pages show.

use postrider_servers::postgres::{Options, Version};
use postrider_servers::python;
use postrider_servers::recipe::Recipe;

fn prepare(page: &str) -> Recipe {
    Recipe::new(page).program("postrider", env!("CARGO_BIN_EXE_postrider"))
}

fn prepare_with_psql(page: &str) -> Recipe {
    prepare(page).program("psql", Version::V18.find_program("psql").expect("psql"))
}

#[cfg(feature = "kafka")]
#[test]
#[ignore = "needs: postgres, kafka, python"]
fn events_from_postgres_reach_a_consumer_of_kafka_which_skips_repeats() {
    let database = postrider_servers::postgres::shared(Version::V18).expect("a server");
    let broker = postrider_servers::kafka::Tenant::join_shared().expect("a broker");
    prepare_with_psql("samples/postgres-to-kafka/README.md")
        .program("python3", python::find_program().expect("Python"))
        .variable("DATABASE_URL", database.url())
        .variable("KAFKA_BROKERS", broker.address.to_string())
        .variable("KAFKA_TOPIC", broker.name("orders"))
        .assert_output();
}

#[test]
#[ignore = "needs: postgres, python"]
fn table_changes_keep_a_second_database_equal_to_the_first() {
    // On a shared server, the new slot would wait for the open transactions of other tests.
    let server = Options::new(Version::V18).launch().expect("a server");
    prepare_with_psql("samples/table-changes/README.md")
        .program("python3", python::find_program().expect("Python"))
        .variable("DATABASE_URL", server.url("postgres", "postgres"))
        .assert_output();
}

#[cfg(all(feature = "mysql", feature = "sqs"))]
#[test]
#[ignore = "needs: mysql, aws, tools"]
fn events_from_mysql_reach_a_queue_in_order() {
    use postrider_servers::{aws, mysql};

    let queues = aws::AwsServer::start_elasticmq().expect("ElasticMQ");
    let database = mysql::shared(mysql::Version::V9).expect("a server");
    let name = database.name();
    let account =
        format!("CREATE USER {name} IDENTIFIED BY 'secret'; GRANT ALL ON {name}.* TO {name}");
    database.sql(&account).expect("an account with a password");
    prepare("samples/mysql-to-sqs/README.md")
        .program("mysql", database.version().find_program("mysql").expect("the client"))
        .variable("MYSQL_HOST", database.address().ip().to_string())
        .variable("MYSQL_PORT", database.address().port().to_string())
        .variable("MYSQL_USER", name)
        .variable("MYSQL_PWD", "secret")
        .variable("MYSQL_DATABASE", name)
        .variable("SQS_ENDPOINT", format!("http://{}", queues.address()))
        .variable("SQS_KEY", "local")
        .assert_output();
    database.sql(&format!("DROP USER {name}")).expect("the account is removed");
}

#[test]
#[ignore = "needs: postgres"]
fn a_fleet_delivers_for_two_tenants_and_for_one_that_is_added() {
    // The page chooses the names of its databases, so it needs a server of its own.
    let server = Options::new(Version::V18).launch().expect("a server");
    prepare_with_psql("samples/fleet/README.md")
        .variable("SERVER_URL", format!("postgres://postgres@127.0.0.1:{}", server.port()))
        .variable("CONSOLE", "127.0.0.1:0")
        .assert_output();
}

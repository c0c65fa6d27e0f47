//! What the doctor finds at RabbitMQ, in one test because the server takes long to start.
//!
//! Invariant: causes that are seeded side by side share no exchange, queue or user.

use postrider_servers::fixtures::block_on;
use postrider_servers::fixtures::rabbitmq::{AMQPValue, Client};
use postrider_servers::rabbitmq::RabbitMq;

use super::case::{Case, run_all};
use super::installation::{Installation, SECRET, SQLITE, assert_says, extract_between};
use super::sinks::{check_creating_sink, start};

const CONNECT_TIMEOUT: &str = "connect_timeout = '20s'";
const GUEST: &str = "user = 'guest'\npassword = 'file:guest'";

struct Broker {
    server: RabbitMq,
    client: Client,
}

impl Broker {
    fn start() -> Self {
        let server = RabbitMq::start("max_message_size = 65536").expect("a server");
        let client = block_on(Client::connect(&server.url())).expect("connected");
        Self { server, client }
    }

    /// Returns a sink with these keys, and a folder in which its passwords are.
    fn prepare(&self, keys: &str) -> (Installation, String) {
        let address = self.server.address();
        let sink =
            format!("kind = 'rabbitmq'\nservers = ['amqp://{address}']\n{CONNECT_TIMEOUT}\n{keys}");
        let installation = start(&sink);
        installation.write_with_mode("guest", "guest", 0o600);
        (installation, sink)
    }

    /// Starts a relay that publishes with this routing key.
    fn start_relay(&self, login: &str, key: &str) -> Case {
        let keys = format!("{login}\nexchange = 'amq.direct'\nrouting_key = '{key}'");
        let (installation, sink) = self.prepare(&keys);
        Case::start_after(installation, ":", &sink)
    }

    /// Declares a queue, and binds it with its name as the key.
    fn declare(&self, name: &str, arguments: &[(&str, AMQPValue)]) {
        block_on(self.client.declare_queue(name, arguments)).expect("declared");
        block_on(self.client.bind(name, "amq.direct", name, &[])).expect("bound");
    }

    fn check_start(&self) {
        let keys = format!("{GUEST}\nexchange = 'own'\nqueue = 'own'\nqueue_type = 'classic'");
        let (installation, sink) = self.prepare(&keys);
        check_creating_sink(&installation, &sink, "declare");
        installation.configure(SQLITE, &sink.replace("file:guest", "file:password"));
        installation.expect_saying("net.login", "correct the user and password");
        installation.configure(SQLITE, &format!("{sink}\ndeclare = true"));
        let report = installation.expect_clean();
        assert_eq!(report.get("rabbitmq.queue-type", "result"), "note");
        let line = extract_between(report.get("rabbitmq.queue-type", "remedy"), "queue_type", "");
        let sink = sink.replace("queue_type = 'classic'", line).replace("'own'", "'new'");
        installation.configure(SQLITE, &format!("{sink}\ndeclare = true"));
        assert_eq!(installation.expect_clean().get("rabbitmq.queue-type", "result"), "passed");

        let servers = format!("servers = ['rabbitmq-stream://{}']", self.server.stream_address());
        let sink = format!("kind = 'rabbitmq-stream'\n{servers}\n{GUEST}\nstream = 'log'");
        let (installation, _) = self.prepare("");
        installation.configure(SQLITE, &format!("{sink}\nproducer = 'test'\n{CONNECT_TIMEOUT}"));
        installation.expect_saying("sink.destination", "create the destination");
        self.declare("log", &[("x-queue-type", AMQPValue::LongString("stream".into()))]);
        installation.await_clean();
    }

    /// The exchange is missing, and `declare` would create it.
    fn check_named_queue(&self) {
        let keys = |queue| format!("{GUEST}\nexchange = 'late'\nqueue = '{queue}'\ndeclare = true");
        self.declare("short", &[("x-max-length", AMQPValue::LongInt(5))]);
        let (refused, _) = self.prepare(&keys("short"));
        refused.expect_saying("rabbitmq.length-limit", "x-overflow: reject-publish");
        let (quiet, _) = self.prepare(&keys("absent"));
        for (command, status) in [(&["init"][..], 1), (&["config", "plan"], 8)] {
            let ended = refused.home.postrider(command).expect(status);
            assert_says(&(ended.out + &ended.err), "drops its oldest events");
            let said = quiet.home.postrider(command).expect(0).out;
            assert!(!said.contains("not checked") && !said.contains("drops"), "{said}");
        }
        let (unchecked, _) = self.prepare(&keys("absent").replace("true", "false"));
        assert_says(&unchecked.home.postrider(&["init"]).expect(0).out, "was not checked");
    }

    fn check_full_queue(&self) {
        let overflow = ("x-overflow", AMQPValue::LongString("reject-publish".into()));
        self.declare("full", &[("x-max-length", AMQPValue::LongInt(1)), overflow]);
        block_on(self.client.publish("full", b"x")).expect("sent");
        self.start_relay(GUEST, "full").follow(9, "rabbitmq.queue-full", "consumers", || {
            let taken = self.client.channel.queue_purge("full".into(), Default::default());
            assert_eq!(block_on(taken).expect("emptied"), 1);
        });
    }

    fn check_size(&self) {
        self.declare("large", &[]);
        let (installation, sink) =
            self.prepare(&format!("{GUEST}\nexchange = ''\nrouting_key = 'large'"));
        let case = Case::start_after(installation, ":", &sink);
        let remedy = case.expect(100_000, "rabbitmq.size");
        assert_says(&remedy, "raise max_message_size at the broker");
        let raise = "application:set_env(rabbit, max_message_size, 1048576).";
        self.server.run_ctl(&["eval", raise]).expect("raised");
        case.restart(&sink).finish(&remedy);
    }

    fn check_write_right(&self) {
        self.declare("guarded", &[]);
        self.server.run_ctl(&["add_user", "relay", SECRET]).expect("added");
        let permit = |write| {
            self.server.run_ctl(&["set_permissions", "relay", ".*", write, ".*"]).expect("set");
        };
        permit("^$");
        let case = self.start_relay("user = 'relay'\npassword = 'file:password'", "guarded");
        case.follow(9, "rabbitmq.write-right", "set_permissions", || permit("amq.direct"));
    }
}

#[test]
#[ignore = "slow, needs: rabbitmq"]
fn causes_at_rabbitmq_are_named() {
    let broker = Broker::start();
    let check_binding = || {
        let case = broker.start_relay(GUEST, "unbound");
        case.follow(9, "rabbitmq.binding", "bind a queue", || broker.declare("unbound", &[]));
    };
    run_all(&[
        &|| broker.check_start(),
        &|| broker.check_named_queue(),
        &|| broker.check_full_queue(),
        &|| broker.check_write_right(),
        &|| broker.check_size(),
        &check_binding,
    ]);
    let case = broker.start_relay(GUEST, "unbound");
    broker.server.is_short_of_memory(true).expect("set");
    case.follow(9, "rabbitmq.alarm", "vm_memory_high_watermark", || {
        broker.server.is_short_of_memory(false).expect("set");
    });
}

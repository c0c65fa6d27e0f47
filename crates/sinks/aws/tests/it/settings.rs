//! Settings that cannot work. No sink here sends anything.

use postrider_servers::aws::LOGIN;
use postrider_settings::from_toml;
use postrider_sink_aws::AwsSink;

const ENDPOINT: &str = "endpoint = 'http://127.0.0.1:1'";

#[test]
fn a_wrong_address_is_refused_by_its_key() {
    for (url, start) in [
        ("orders", "queue_url: is not"),
        ("http://127.0.0.1:1", "queue_url: is not"),
        ("http://a:hunter2@127.0.0.1:1/1/q", "queue_url: is not"),
        ("http://127.0.0.1:1/{key}/q", "queue_url: is not"),
        ("http://127.0.0.1:1/1/a.{topic}", "queue_url: AWS does not allow"),
        ("http://127.0.0.1:1/1/{topik}", "queue_url: "),
    ] {
        let config = from_toml(&format!("queue_url = '{url}'\n{ENDPOINT}\n{LOGIN}")).unwrap();
        let error = AwsSink::for_queue(&config).unwrap_err().chain();
        assert!(error.starts_with(start) && !error.contains("hunter2"), "{url}: {error}");
    }
    for (arn, start) in [
        ("arn:aws:sqs:eu-west-1:1:t", "topic_arn: is not"),
        ("arn:aws:sns:eu-west-1:1:t:subscription", "topic_arn: is not"),
        ("arn:aws:sns:us-east-2:1:t", "region: differs"),
    ] {
        let config = from_toml(&format!("topic_arn = '{arn}'\n{ENDPOINT}\n{LOGIN}")).unwrap();
        let error = AwsSink::for_topic(&config).unwrap_err().chain();
        assert!(error.starts_with(start), "{arn}: {error}");
    }
}

#[test]
fn settings_that_do_not_fit_together_are_refused_by_their_key() {
    for (settings, start) in [
        (LOGIN.replace("region", "source"), "queue_url: names no region"),
        (LOGIN.replace("secret_access_key", "source"), "secret_access_key: is missing"),
        (LOGIN.replace("access_key_id", "source"), "access_key_id: is missing"),
        (format!("{LOGIN}session_token = \"a\\nb\""), "access_key_id: it, its secret"),
        (format!("{LOGIN}first_attributes = ['AWS.a']"), "first_attributes: "),
        (format!("{LOGIN}accept = ['aws.size']"), "accept: "),
        (format!("{LOGIN}endpoint = '127.0.0.1:1'"), "endpoint: "),
    ] {
        let config = from_toml(&format!("queue_url = 'http://127.0.0.1:1/1/q'\n{settings}"));
        let error = AwsSink::for_queue(&config.unwrap()).unwrap_err().chain();
        assert!(error.starts_with(start), "{settings}: {error}");
    }
}

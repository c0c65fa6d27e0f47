//! Tokens and their scopes.

use postrider_serve::ServeConfig;

use crate::harness::{
    Client, Reply, Server, Store, build_event, make_reader, make_token, with_json,
};

/// Returns a path of each protocol that reads all events from the start.
async fn list_paths(client: &Client) -> Vec<String> {
    let mut paths = vec!["?n=1&cursor0=_first&headers=_all".to_owned(), "/cloudevents?".to_owned()];
    paths.push("?n=2&cursor0=_first&cursor1=_first".to_owned());
    for id in ["0", "1"] {
        paths.push(format!("{}_first", client.name_partition(id).await));
        paths.push(format!("{}_first&stream=1", client.name_partition(id).await));
    }
    paths
}

async fn start() -> (Store, Server) {
    let store = Store::sqlite().await;
    let events = [
        ("orders", "Placed", "eu-1", "{\"n\":1}"),
        ("salaries", "Placed", "eu-SECRET", "\"SECRET\""),
        ("Orders", "Placed", "eu-2", "\"SECRET\""),
        ("orders.internal", "Placed", "eu-3", "\"SECRET\""),
        ("orders", "Audited", "eu-1", "\"SECRET\""),
        ("orders", "Placed", "us-SECRET-eu-", "\"SECRET\""),
        ("refunds", "Placed", "eu-4", "{\"n\":2}"),
    ];
    let make = |(topic, kind, key, payload)| with_json(build_event(topic, kind, key), payload);
    store.append_events(events.map(make).to_vec()).await;
    let list = |text: &str| text.split(',').map(str::to_owned).collect::<Vec<_>>();
    let reader = make_reader("eu").topics(list("orders,refunds")).types(list("Placed"));
    let config =
        ServeConfig::new().reader(reader.key_prefixes(list("eu-"))).reader(make_reader("all"));
    let server = Server::start(&store, config).await;
    (store, server)
}

#[tokio::test]
async fn a_token_sees_only_its_scope_whatever_it_asks_for() {
    let (_store, server) = start().await;
    let client = server.client(Some("eu"));
    let all = server.client(Some("all"));
    let narrowing = [
        "",
        "compact=true",
        "topic=orders&topic=refunds",
        "key-prefix=",
        "key-prefix=e",
        "event-types=placed;",
        "skip-event-types=none",
        "include-topic=*&include-key=*",
        "subject=salaries&scope=all&reader=all",
    ];
    let refused = [
        "topic=salaries",
        "topic=orders&topic=salaries",
        "TOPIC=Orders",
        "topic=",
        "topic=orders%00",
        "topic=*",
        "type=Audited",
        "event-types=placed;audited",
        "key=us-SECRET-eu-",
        "key-prefix=us-",
    ];
    let paths = list_paths(&client).await;
    for filter in narrowing {
        let mut seen = Vec::new();
        for path in &paths {
            // The other token's request puts the whole page into the server's cache first.
            all.get(path).await.lines();
            let reply = client.get(&format!("{path}&{filter}")).await;
            assert!(!reply.text().contains("SECRET"), "{path}&{filter}: {}", reply.text());
            seen.extend(reply.numbers());
        }
        seen.sort_unstable();
        assert_eq!(seen, [[1; 5], [2; 5]].concat(), "{filter}");
    }
    for filter in refused {
        for path in paths.iter().map(String::as_str).chain(["/sse?"]) {
            let problem = client.get(&format!("{path}&{filter}")).await.problem();
            assert_eq!(problem, "403 out_of_scope", "{path}&{filter}");
        }
    }
    assert!(client.get("/cloudevents?key=eu-SECRET").await.lines().is_empty());
    let foreign = all.get("/cloudevents?pagesizehint=1").await.cursor();
    assert_eq!(client.get(&format!("/cloudevents?lastEventId={foreign}")).await.lines().len(), 1);
    assert_eq!(all.get("/cloudevents").await.text().matches("\"SECRET\"").count(), 5);

    server.server.stop();
    let stream = client.get("/sse").await;
    assert!(stream.text().matches("data: ").count() == 2 && !stream.text().contains("SECRET"));
}

#[tokio::test]
async fn a_small_page_of_one_reader_does_not_shorten_the_next_answer() {
    let (_store, server) = start().await;
    let all = server.client(Some("all"));
    assert_eq!(all.get("/cloudevents?pagesizehint=1").await.lines().len(), 1);
    assert_eq!(all.get("/cloudevents").await.lines().len(), 7);
}

#[tokio::test]
async fn filters_narrow_what_a_token_sees() {
    let (_store, server) = start().await;
    for (filter, count) in [
        ("topic=orders", 3),
        ("topic=orders*", 0),
        ("include-topic=orders*", 4),
        ("include-topic=orders*&exclude-type=Aud*&exclude-key=us-*", 2),
        ("include-header=region", 0),
        ("exclude-header=region=eu", 7),
        ("type=Audited", 1),
        ("type=audited", 0),
        ("event-types=audited;other", 1),
        ("skip-event-types=AUDITED", 6),
        ("key=eu-1&key=eu-4", 3),
        ("key-prefix=us-", 1),
        ("topic=orders&key=eu-1&type=Placed", 1),
    ] {
        let reply = server.client(Some("all")).get(&format!("/cloudevents?{filter}")).await;
        assert_eq!(reply.lines().len(), count, "{filter}");
    }
    for foreign in ["include-topic=orders.%3E", "exclude-type=a,b", "include-header=region=!eu"] {
        let reply = server.client(Some("all")).get(&format!("/cloudevents?{foreign}")).await;
        assert_eq!(reply.problem(), "400 bad_parameter", "{foreign}");
    }
}

#[tokio::test]
async fn without_a_valid_token_nothing_is_answered_and_nothing_is_read() {
    let (_store, server) = start().await;
    let mut paths = list_paths(&server.client(Some("all"))).await;
    let token = make_token("all");
    paths.extend([String::new(), "/sse".to_owned(), format!("/sse?access_token={token}")]);
    let reads = server.feed.reads.load(std::sync::atomic::Ordering::SeqCst);
    let nobody = server.client(None);
    for path in &paths {
        assert_eq!(nobody.get(path).await.problem(), "401 no_token");
        for (value, problem) in [
            (format!("Bearer {}", &token[..31]), "401 bad_token"),
            (format!("Bearer {token}-"), "401 bad_token"),
            (format!("Basic {token}"), "401 no_token"),
            (token.clone(), "401 no_token"),
        ] {
            let reply =
                Reply::fetch(nobody.request("GET", path).header("authorization", value)).await;
            assert_eq!(
                (reply.problem().as_str(), reply.header("www-authenticate")),
                (problem, "Bearer")
            );
        }
    }
    assert_eq!(nobody.ack("x").await.problem(), "401 no_token");
    assert_eq!(server.feed.reads.load(std::sync::atomic::Ordering::SeqCst), reads);
    for method in ["POST", "PUT", "DELETE"] {
        let reply = Reply::fetch(server.client(Some("all")).request(method, "/events")).await;
        assert_eq!(reply.problem(), "405 read_only");
    }
}

#[test]
fn settings_that_would_give_too_much_or_nothing_are_refused() {
    let with = |reader| ServeConfig::new().reader(make_reader("a")).reader(reader);
    for (config, start) in [
        (ServeConfig::new(), "open: "),
        (with(make_reader("a").token(make_token("b"))), "name: another"),
        (with(make_reader("b c").token(make_token("b"))), "name: needs"),
        (with(make_reader("b").token(make_token("a"))), "token: reader a"),
        (with(make_reader("b").token("short")), "token: needs"),
        (with(make_reader("b").topics(Vec::new())), "topics: is empty"),
        (with(make_reader("b").key_prefixes(vec![String::new()])), "key_prefixes: is empty"),
        (with(make_reader("b").max_rate(0)), "max_rate: "),
    ] {
        let error = config.check().unwrap_err().to_string();
        assert!(error.starts_with(start), "{error}");
    }
}

//! Traces, metrics and logs by OTLP, decoded with OpenTelemetry's own message types.
//!
//! Invariant: no request holds a payload.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::sync::mpsc;

use opentelemetry_proto::tonic::collector::logs::v1::ExportLogsServiceRequest;
use opentelemetry_proto::tonic::collector::metrics::v1::ExportMetricsServiceRequest;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value::StringValue;
use opentelemetry_proto::tonic::metrics::v1::metric::Data;
use opentelemetry_proto::tonic::metrics::v1::number_data_point::Value::AsDouble;
use opentelemetry_proto::tonic::trace::v1::Span;
use postrider_core::TraceContext;
use prost::Message;
use rustix::process::Signal;

use crate::harness::{Home, Receiver, RunningProcess, append_traced, eventually};

const TRACE_ID: u128 = 0x4bf9_2f35_77b3_4da6_a3ce_929d_0e0e_4736;
const SPAN_ID: u64 = 0x00f0_67aa_0ba9_02b7;

/// The head of a request in lower case, and its body.
type Request = (String, Vec<u8>);

/// Starts a collector that keeps the requests it gets. With `is_endless`, no answer ever ends.
fn start_collector(is_endless: bool) -> (SocketAddr, mpsc::Receiver<Request>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bound");
    let address = listener.local_addr().expect("bound");
    let (sender, requests) = mpsc::channel();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            let mut reader = BufReader::new(stream.try_clone().expect("cloned"));
            let lines = (&mut reader).lines().map_while(Result::ok);
            let lines: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let head = lines.join("\n").to_ascii_lowercase();
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
            let mut body = vec![0; length.map_or(0, |text| text.parse().expect("a length"))];
            if reader.read_exact(&mut body).is_ok() {
                let _ = sender.send((head, body));
            }
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n");
            while is_endless && stream.write_all(&[0xff; 65_536]).is_ok() {}
        }
    });
    (address, requests)
}

/// Starts a relay, and waits until it has delivered two events and parked one. The producer of
/// `Unsampled` did not record its span.
fn deliver(collector: SocketAddr, settings: &str) -> (RunningProcess, Home) {
    let home = Home::with_outbox();
    let receiver = Receiver::start();
    receiver.refuse_bodies_with(Some("Bad"));
    let config = format!(
        "[source]\nkind = 'sqlite'\nurl = 'app.db'\n[admin]\nlisten = 'off'\n[[sink]]\n\
         kind = 'webhook'\nurl = 'http://{}/'\nallow_private = true\nunsigned = true\n[trace]\n\
         otlp = 'http://{collector}/v1/traces'\notlp_logs = 'http://{collector}/v1/logs'\n\
         otlp_metrics = 'http://{collector}/v1/metrics?hidden'\nservice_name = 'riders'\n{settings}",
        receiver.address
    );
    home.write("postrider.toml", config);
    for (name, flags) in [("Good", "01"), ("Bad", "01"), ("Unsampled", "00")] {
        let trace = TraceContext::new(format!("00-{TRACE_ID:032x}-{SPAN_ID:016x}-{flags}"), None);
        append_traced(&home.path("app.db"), &[(name, name)], Some(&trace.expect("valid")));
    }
    // Plain text must not follow the environment to a proxy.
    let setup = "unset no_proxy NO_PROXY && export HTTP_PROXY=http://0.0.0.0:1 \
                 OTEL_EXPORTER_OTLP_HEADERS=authorization=Bearer%20hidden";
    let relay = home.start_after(setup, &["run"]);
    relay.wait_for_line("becomes a dead letter");
    eventually("the others are delivered", || (receiver.accepted().len() == 2).then_some(()));
    (relay, home)
}

fn stop(relay: RunningProcess) {
    relay.send_signal(Signal::TERM);
    assert_eq!(relay.wait_for_exit(), Some(0));
}

/// Returns every request of a relay's life, including those that it sends at its end.
fn collect(settings: &str) -> Vec<Request> {
    let (collector, requests) = start_collector(false);
    let (relay, _home) = deliver(collector, settings);
    stop(relay);
    let requests: Vec<Request> = requests.try_iter().collect();
    for (head, body) in &requests {
        assert!(head.contains("authorization: bearer hidden"), "{head}");
        assert!(head.contains("content-type: application/x-protobuf"), "{head}");
        let text = String::from_utf8_lossy(body);
        assert!(text.contains("riders") && text.contains("service.instance.id"));
        assert!(!text.contains("{\"of\"") && !text.contains("hidden"), "{text}");
    }
    requests
}

fn decode<M: Message + Default>(requests: &[Request], signal: &str) -> impl Iterator<Item = M> {
    let start = format!("post /v1/{signal}");
    let own = requests.iter().filter(move |(head, _)| head.starts_with(&start));
    own.map(|(_, body)| M::decode(&body[..]).expect("OTLP"))
}

fn list_spans(requests: &[Request]) -> Vec<Span> {
    let resources = decode::<ExportTraceServiceRequest>(requests, "traces");
    let scopes = resources.flat_map(|one| one.resource_spans).flat_map(|one| one.scope_spans);
    let spans: Vec<Span> =
        scopes.flat_map(|one| one.spans).filter(|span| span.name == "send orders").collect();
    assert_eq!(spans.len(), 2, "{spans:?}");
    spans
}

fn read_texts(attributes: &[KeyValue]) -> BTreeMap<&str, &str> {
    let texts = attributes.iter().filter_map(|one| match one.value.as_ref()?.value.as_ref()? {
        StringValue(text) => Some((one.key.as_str(), text.as_str())),
        _ => None,
    });
    texts.collect()
}

#[test]
fn a_collector_gets_linked_spans_metrics_and_logs() {
    let requests = collect("");
    let mut errors = Vec::new();
    for span in list_spans(&requests) {
        assert!(span.trace_id != TRACE_ID.to_be_bytes() && span.parent_span_id.is_empty());
        assert_eq!(span.links[0].trace_id, TRACE_ID.to_be_bytes());
        assert_eq!(span.links[0].span_id, SPAN_ID.to_be_bytes());
        let texts = read_texts(&span.attributes);
        assert_eq!(texts["messaging.system"], "postrider");
        assert_eq!(texts["messaging.operation.name"], "send");
        assert_eq!(texts["messaging.destination.name"], "orders");
        assert_eq!(texts["postrider.sink"], "webhook");
        errors.extend(texts.get("error.type").map(ToString::to_string));
    }
    assert_eq!(errors, ["permanent"]);

    let last = decode::<ExportMetricsServiceRequest>(&requests, "metrics").last().expect("metrics");
    let metrics = &last.resource_metrics[0].scope_metrics[0].metrics;
    let find = |name: &str| metrics.iter().find(|one| one.name == name)?.data.as_ref();
    let Some(Data::Sum(sum)) = find("postrider_published_total") else { panic!("{metrics:?}") };
    assert_eq!(sum.data_points[0].value, Some(AsDouble(2.0)));
    assert_eq!(read_texts(&sum.data_points[0].attributes)["sink"], "webhook");
    let Some(Data::Histogram(batch)) = find("postrider_batch_events") else {
        panic!("{metrics:?}")
    };
    let batch = &batch.data_points[0];
    assert_eq!((batch.sum, batch.bucket_counts.iter().sum()), (Some(3.0), batch.count));
    assert_eq!(batch.bucket_counts.len(), batch.explicit_bounds.len() + 1);
    assert!(matches!(find("postrider_ready"), Some(Data::Gauge(_))));

    let resources = decode::<ExportLogsServiceRequest>(&requests, "logs");
    let scopes = resources.flat_map(|one| one.resource_logs).flat_map(|one| one.scope_logs);
    let lines: Vec<_> = scopes.flat_map(|one| one.log_records).collect();
    let find = |part: &str| lines.iter().find(|line| format!("{:?}", line.body).contains(part));
    let parked = find("becomes a dead letter").expect("a line");
    assert_eq!(parked.trace_id, TRACE_ID.to_be_bytes());
    assert_eq!(
        (&*parked.severity_text, read_texts(&parked.attributes)["sink"]),
        ("WARN", "webhook")
    );
    assert!(find("drained and stopped").is_some());
}

#[test]
fn a_span_names_the_broker_where_asked() {
    for span in list_spans(&collect("broker_as_system = true")) {
        assert_eq!(read_texts(&span.attributes)["messaging.system"], "webhook");
    }
}

#[test]
fn a_span_joins_the_trace_of_its_event_where_asked() {
    for span in list_spans(&collect("relation = 'child'")) {
        assert_eq!(span.trace_id, TRACE_ID.to_be_bytes());
        assert_eq!(span.parent_span_id, SPAN_ID.to_be_bytes());
    }
}

#[test]
fn a_collector_that_is_gone_costs_no_delivery_and_is_reported_once() {
    let (relay, _home) = deliver(([127, 0, 0, 1], 1).into(), "metrics_every = '100ms'");
    let count = || relay.output().matches("OTLP export failed").count();
    eventually("both exports fail", || (count() >= 2).then_some(()));
    relay.send_signal(Signal::TERM);
    relay.wait_for_line("drained and stopped");
    assert_eq!(count(), 2);
    assert!(!relay.output().contains("hidden"), "{}", relay.output());
    assert_eq!(relay.wait_for_exit(), Some(0));
}

#[test]
fn a_silent_or_endless_collector_delays_neither_delivery_nor_the_stop() {
    let silent = TcpListener::bind("127.0.0.1:0").expect("bound");
    let (endless, requests) = start_collector(true);
    for collector in [silent.local_addr().expect("bound"), endless] {
        let (relay, _home) = deliver(collector, "metrics_every = '100ms'");
        if collector == endless {
            // Each further request shows that the relay has left the answer before it.
            let mut count = 0;
            eventually("five requests", || {
                count += requests.try_iter().count();
                (count >= 5).then_some(())
            });
        }
        stop(relay);
    }
}

#[test]
fn plain_text_to_another_host_is_refused_for_each_export() {
    let home = Home::new();
    for key in ["otlp", "otlp_metrics", "otlp_logs"] {
        let config = format!(
            "[source]\nkind = 'sqlite'\nurl = 'app.db'\n[[sink]]\nkind = 'jsonl'\npath = '-'\n\
             [trace]\n{key} = 'http://collector.example/'"
        );
        home.write("postrider.toml", config);
        let place = format!("trace.{key}:");
        home.postrider(&["config", "check"]).expect(2).expect_stderr(&[&place, "allow_plain"]);
    }
}

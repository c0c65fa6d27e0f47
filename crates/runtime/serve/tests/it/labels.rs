//! The labels of the server's metrics.

use metrics_exporter_prometheus::PrometheusBuilder;

use crate::harness::{Server, Store, open_config};

#[tokio::test]
async fn every_metric_names_the_route_if_there_is_one() {
    let store = Store::sqlite().await;
    store.append(0..1).await;
    for route in [None, Some("shop")] {
        let recorder = PrometheusBuilder::new().build_recorder();
        let _recording = metrics::set_default_local_recorder(&recorder);
        let mut config = open_config();
        config.route = route.map(str::to_owned);
        let server = Server::start(&store, config).await;
        assert_eq!(server.client(None).get("/cloudevents").await.status, 200);
        assert_eq!(server.client(Some("stranger")).get("/cloudevents").await.status, 401);
        let text = recorder.handle().render();
        let lines = text.lines().filter(|line| line.starts_with("postrider_serve_"));
        let named: Vec<_> = lines.map(|line| line.contains("route=")).collect();
        assert_eq!(named, [route.is_some(); 4], "{text}");
    }
}

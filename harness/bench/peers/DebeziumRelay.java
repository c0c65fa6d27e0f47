// Debezium's engine as a relay into NATS JetStream or Kafka.
//
// Arguments: the database's URL, the slot, and nats://HOST:PORT/STREAM or kafka://HOST:PORT/TOPIC.
// It reads the outbox through the event router. With a publication, a table and a snapshot mode as
// further arguments, it sends that table's rows and changes as JSON instead.
// A batch is sent without waiting. Its offset is committed once the broker has acknowledged all of
// it. docs/benchmarks.md explains the settings.

import static java.nio.charset.StandardCharsets.UTF_8;

import io.debezium.embedded.Connect;
import io.debezium.engine.DebeziumEngine;
import io.debezium.engine.format.ChangeEventFormat;
import io.debezium.engine.format.Json;
import io.nats.client.Nats;
import io.nats.client.impl.Headers;
import java.net.URI;
import java.util.List;
import java.util.Properties;
import java.util.concurrent.Future;
import java.util.function.Function;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringSerializer;
import org.apache.kafka.connect.source.SourceRecord;

public final class DebeziumRelay {
    private interface Broker {
        Future<?> send(String id, String type, String key, String payload);
    }

    public static void main(String[] arguments) throws Exception {
        URI place = URI.create(arguments[2]);
        String name = place.getPath().substring(1);
        Broker broker = place.getScheme().equals("nats")
                ? connectToNats(place.getAuthority(), name)
                : connectToKafka(place.getAuthority(), name);
        Properties settings = buildSettings(URI.create(arguments[0]), arguments[1]);
        if (arguments.length > 3) {
            settings.put("snapshot.mode", arguments[5]);
            relayTable(broker, settings, arguments[3], arguments[4]);
        } else {
            relayOutbox(broker, settings);
        }
        // The engine returns only after an error, which it has logged.
        System.exit(1);
    }

    private static void relayOutbox(Broker broker, Properties settings) {
        settings.put("publication.name", "postrider_outbox");
        settings.put("table.include.list", "postrider.outbox");
        settings.put("column.include.list", "postrider.outbox.(id|key|topic|type|payload)");
        settings.put("transforms", "outbox");
        settings.put("transforms.outbox.type", "io.debezium.transforms.outbox.EventRouter");
        settings.put("transforms.outbox.route.by.field", "topic");
        settings.put("transforms.outbox.table.field.event.key", "key");
        settings.put("transforms.outbox.table.fields.additional.placement", "type:header");
        run(DebeziumEngine.create(ChangeEventFormat.of(Connect.class)).using(settings), event -> {
            SourceRecord record = event.record();
            String id = (String) record.headers().lastWithName("id").value();
            String type = (String) record.headers().lastWithName("type").value();
            return broker.send(id, type, (String) record.key(), (String) record.value());
        });
    }

    // A change event has neither an id nor a type.
    private static void relayTable(
            Broker broker, Properties settings, String publication, String table) {
        settings.put("publication.name", publication);
        settings.put("table.include.list", table);
        settings.put("converter.schemas.enable", "false");
        run(DebeziumEngine.create(Json.class).using(settings),
                event -> broker.send(null, null, event.key(), event.value()));
    }

    private static <R> void run(DebeziumEngine.Builder<R> engine, Function<R, Future<?>> send) {
        engine.notifying((events, committer) -> {
            awaitAll(events.stream().map(send).toList());
            for (R event : events) {
                committer.markProcessed(event);
            }
            committer.markBatchFinished();
        }).build().run();
    }

    private static void awaitAll(List<Future<?>> acknowledgements) {
        try {
            for (Future<?> acknowledgement : acknowledgements) {
                acknowledgement.get();
            }
        } catch (Exception cause) {
            throw new IllegalStateException("the broker did not acknowledge an event", cause);
        }
    }

    private static Properties buildSettings(URI database, String slot) {
        Properties settings = new Properties();
        settings.put("name", "bench");
        settings.put("topic.prefix", "bench");
        settings.put("connector.class", "io.debezium.connector.postgresql.PostgresConnector");
        settings.put("offset.storage.file.filename", "offsets");
        settings.put("database.hostname", database.getHost());
        settings.put("database.port", String.valueOf(database.getPort()));
        settings.put("database.user", database.getUserInfo());
        settings.put("database.dbname", database.getPath().substring(1));
        settings.put("plugin.name", "pgoutput");
        settings.put("slot.name", slot);
        settings.put("publication.autocreate.mode", "disabled");
        settings.put("snapshot.mode", "no_data");
        settings.put("message.prefix.exclude.list", ".*");
        settings.put("extended.headers.enabled", "false");
        settings.put("max.batch.size", "8192");
        settings.put("max.queue.size", "32768");
        settings.put("poll.interval.ms", "5");
        return settings;
    }

    private static Broker connectToNats(String address, String stream) throws Exception {
        var jetStream = Nats.connect("nats://" + address).jetStream();
        String subject = stream + ".orders";
        return (id, type, key, payload) -> {
            Headers headers = new Headers().add("key", key);
            if (id != null) {
                headers.add("Nats-Msg-Id", id).add("type", type);
            }
            return jetStream.publishAsync(subject, headers, payload.getBytes(UTF_8));
        };
    }

    private static Broker connectToKafka(String address, String topic) {
        // The producer is idempotent and waits for all replicas by default.
        Properties settings = new Properties();
        settings.put("bootstrap.servers", address);
        settings.put("linger.ms", "0");
        settings.put("batch.size", "262144");
        var text = new StringSerializer();
        var producer = new KafkaProducer<>(settings, text, text);
        return (id, type, key, payload) -> {
            var record = new ProducerRecord<>(topic, key, payload);
            if (id != null) {
                record.headers().add("id", id.getBytes(UTF_8)).add("type", type.getBytes(UTF_8));
            }
            return producer.send(record);
        };
    }
}

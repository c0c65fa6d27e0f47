// Runs Debezium's connectors for tests, without Kafka.
//
// A record is a line with four fields between tabs: topic, key, value and headers. Key and value
// are what Kafka Connect's JsonConverter reads and writes; an empty field is null.
//
//   source URL SETTINGS...  runs a connector for each SETTINGS, which has lines of `key=value`, until
//                           its input ends; prints each record behind the connector's number
//   sink URL TOPIC          converts the records of its input, and writes one topic's into a database

import static java.nio.charset.StandardCharsets.UTF_8;

import io.debezium.connector.jdbc.JdbcSinkConnectorTask;
import io.debezium.embedded.Connect;
import io.debezium.engine.DebeziumEngine;
import io.debezium.engine.format.ChangeEventFormat;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.io.StringReader;
import java.net.URI;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import java.util.StringJoiner;
import org.apache.kafka.connect.data.Schema;
import org.apache.kafka.connect.data.SchemaAndValue;
import org.apache.kafka.connect.json.JsonConverter;
import org.apache.kafka.connect.sink.SinkRecord;
import org.apache.kafka.connect.source.SourceRecord;

public final class ConnectTasks {
    private static final PrintStream OUT = new PrintStream(System.out, true, UTF_8);
    private static final JsonConverter CONVERTER = createConverter(true);
    private static final JsonConverter WITHOUT_SCHEMAS = createConverter(false);

    public static void main(String[] arguments) throws Exception {
        URI database = URI.create(arguments[1]);
        if (arguments[0].equals("source")) {
            for (int number = 0; number < arguments.length - 2; number++) {
                startSource(database, number, arguments[number + 2]);
            }
            System.in.readAllBytes();
        } else {
            runSink(database, arguments[2]);
        }
        System.exit(0);
    }

    private static JsonConverter createConverter(boolean hasSchemas) {
        JsonConverter converter = new JsonConverter();
        converter.configure(Map.of("schemas.enable", hasSchemas), false);
        return converter;
    }

    private static String format(JsonConverter converter, Schema schema, Object value) {
        return value == null ? "" : new String(converter.fromConnectData("", schema, value), UTF_8);
    }

    private static SchemaAndValue parse(String json) {
        JsonConverter converter = json.startsWith("{\"schema\":") ? CONVERTER : WITHOUT_SCHEMAS;
        return converter.toConnectData("", json.isEmpty() ? null : json.getBytes(UTF_8));
    }

    private static synchronized void print(int number, SourceRecord record) {
        StringJoiner headers = new StringJoiner(" ");
        for (var header : record.headers()) {
            headers.add(header.key() + "=" + format(WITHOUT_SCHEMAS, header.schema(), header.value()));
        }
        String key = format(CONVERTER, record.keySchema(), record.key());
        String value = format(CONVERTER, record.valueSchema(), record.value());
        OUT.println(number + "\t" + String.join("\t", record.topic(), key, value, headers.toString()));
    }

    private static void startSource(URI database, int number, String more) throws Exception {
        String name = database.getPath().substring(1);
        Properties settings = new Properties();
        settings.put("name", "test" + number);
        settings.put("custom.metric.tags", "number=" + number);
        settings.put("topic.prefix", "shop");
        settings.put("connector.class", "io.debezium.connector.postgresql.PostgresConnector");
        settings.put("offset.storage", "org.apache.kafka.connect.storage.MemoryOffsetBackingStore");
        settings.put("database.hostname", database.getHost());
        settings.put("database.port", String.valueOf(database.getPort()));
        settings.put("database.user", database.getUserInfo());
        settings.put("database.dbname", name);
        settings.put("plugin.name", "pgoutput");
        settings.put("slot.name", "debezium_" + number);
        settings.load(new StringReader(more));
        var engine = DebeziumEngine.create(ChangeEventFormat.of(Connect.class))
                .using(settings)
                .notifying((events, committer) -> events.forEach(one -> print(number, one.record())))
                .build();
        new Thread(() -> {
            engine.run();
            // The engine returns only after an error, which it has logged.
            System.exit(1);
        }).start();
    }

    private static void runSink(URI database, String topic) throws Exception {
        Map<String, String> settings = new HashMap<>();
        settings.put("name", "test");
        String address = database.getHost() + ":" + database.getPort() + database.getPath();
        settings.put("connection.url", "jdbc:postgresql://" + address);
        settings.put("connection.username", database.getUserInfo());
        settings.put("connection.password", "unused");
        settings.put("collection.name.format", topic.substring(topic.lastIndexOf('.') + 1));
        settings.put("field.exclude.list", "__deleted,__op,__table,__lsn,__source_ts_ms");
        settings.put("insert.mode", "upsert");
        settings.put("primary.key.mode", "record_key");
        settings.put("delete.enabled", "true");
        settings.put("truncate.enabled", "true");
        JdbcSinkConnectorTask task = new JdbcSinkConnectorTask();
        task.start(settings);
        var input = new BufferedReader(new InputStreamReader(System.in, UTF_8));
        long offset = 0;
        for (String line; (line = input.readLine()) != null; offset++) {
            String[] fields = line.split("\t", -1);
            SchemaAndValue key = parse(fields[1]);
            SchemaAndValue value = parse(fields[2]);
            if (fields[0].equals(topic)) {
                task.put(List.of(new SinkRecord(
                        topic, 0, key.schema(), key.value(), value.schema(), value.value(), offset)));
            }
        }
        // The task throws the failure of one call in the next.
        task.put(List.of());
        task.stop();
        OUT.println(offset);
    }
}

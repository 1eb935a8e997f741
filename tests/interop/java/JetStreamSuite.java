// Uses a bucket, an object store and a pull consumer with the official Java client. Prints what it
// reads.
//
//     java -cp ... JetStreamSuite.java URL NAME

import static java.nio.charset.StandardCharsets.UTF_8;

import io.nats.client.Connection;
import io.nats.client.ConsumerContext;
import io.nats.client.JetStreamApiException;
import io.nats.client.KeyValue;
import io.nats.client.Message;
import io.nats.client.Nats;
import io.nats.client.ObjectStore;
import io.nats.client.Options;
import io.nats.client.api.ConsumerConfiguration;
import io.nats.client.api.KeyValueConfiguration;
import io.nats.client.api.KeyValueEntry;
import io.nats.client.api.KeyValueWatcher;
import io.nats.client.api.ObjectStoreConfiguration;
import io.nats.client.api.StreamConfiguration;
import java.io.ByteArrayOutputStream;
import java.time.Duration;
import java.util.Arrays;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;

public final class JetStreamSuite {
    private static final Duration TIMEOUT = Duration.ofSeconds(30);

    private static void bucket(Connection nc, String name) throws Exception {
        nc.keyValueManagement()
                .create(KeyValueConfiguration.builder().name(name).maxHistoryPerKey(5).build());
        KeyValue kv = nc.keyValue(name);
        long first = kv.create("plan", "one".getBytes(UTF_8));
        BlockingQueue<String> watched = new LinkedBlockingQueue<>();
        kv.watchAll(
                new KeyValueWatcher() {
                    @Override
                    public void watch(KeyValueEntry entry) {
                        watched.add(
                                "watch "
                                        + entry.getKey()
                                        + " "
                                        + entry.getRevision()
                                        + " "
                                        + entry.getValueAsString());
                    }

                    @Override
                    public void endOfData() {}
                });
        System.out.println(watched.take());
        kv.update("plan", "two", first);
        System.out.println(watched.take());
        try {
            kv.update("plan", "late", first);
        } catch (JetStreamApiException refusal) {
            System.out.println("refused " + refusal.getApiErrorCode());
        }
        System.out.println("get " + kv.get("plan").getValueAsString());
    }

    private static void object(Connection nc, String name) throws Exception {
        nc.objectStoreManagement().create(ObjectStoreConfiguration.builder(name).build());
        ObjectStore store = nc.objectStore(name);
        byte[] data = "0123456789".repeat(300_000).getBytes(UTF_8);
        store.put("file", data);
        ByteArrayOutputStream read = new ByteArrayOutputStream();
        store.get("file", read);
        System.out.println("object " + Arrays.equals(read.toByteArray(), data));
    }

    private static void pull(Connection nc, String name) throws Exception {
        nc.jetStreamManagement()
                .addStream(StreamConfiguration.builder().name(name).subjects(name + ".*").build());
        for (String text : List.of("a", "b")) {
            nc.jetStream().publish(name + "." + text, text.getBytes(UTF_8));
        }
        ConsumerContext consumer =
                nc.getStreamContext(name)
                        .createOrUpdateConsumer(
                                ConsumerConfiguration.builder().durable("workers").build());
        for (int count = 0; count < 2; count++) {
            Message message = consumer.next(TIMEOUT);
            System.out.println(
                    "pull "
                            + new String(message.getData(), UTF_8)
                            + " "
                            + message.metaData().pendingCount());
            message.ackSync(TIMEOUT);
        }
        System.out.println(
                "acknowledged " + consumer.getConsumerInfo().getAckFloor().getStreamSequence());
    }

    public static void main(String[] arguments) throws Exception {
        // The time limit for connecting is also that of JetStream requests.
        try (Connection nc =
                Nats.connect(
                        new Options.Builder()
                                .server(arguments[0])
                                .connectionTimeout(TIMEOUT)
                                .build())) {
            bucket(nc, arguments[1]);
            object(nc, arguments[1]);
            pull(nc, arguments[1]);
        }
        System.exit(0);
    }
}

import io.nats.client.Connection;
import io.nats.client.IterableConsumer;
import io.nats.client.Nats;
import io.nats.client.api.AckPolicy;
import io.nats.client.api.ConsumerConfiguration;
import java.time.Duration;
import mq9.Client;
import mq9.ConsumeOptions;
import mq9.Consumer;
import mq9.Message;
import mq9.Mq9;

/** Processes messages with the Java client of mq9, or with jnats (see ../consume.py). */
class Consume {
    static long consumeMq9(String url, String mailbox, String group, int count) {
        long started = 0;
        int handled = 0;
        try (Client client = Mq9.connect(url);
                Consumer messages =
                        client.consume(mailbox, new ConsumeOptions().groupName(group))) {
            for (Message message : messages) {
                if (handled == 0) {
                    started = System.nanoTime();
                }
                handled++;
                if (handled == count) {
                    message.ack();
                    break;
                }
            }
            return System.nanoTime() - started;
        }
    }

    static long consumeJetStream(String url, String stream, String group, int count)
            throws Exception {
        ConsumerConfiguration config =
                ConsumerConfiguration.builder()
                        .durable(group)
                        .ackPolicy(AckPolicy.Explicit)
                        .build();
        try (Connection client = Nats.connect(url);
                IterableConsumer messages =
                        client.getStreamContext(stream).createOrUpdateConsumer(config).iterate()) {
            long started = 0;
            for (int handled = 0; handled < count; ) {
                io.nats.client.Message message = messages.nextMessage(Duration.ofSeconds(5));
                if (handled == 0) {
                    started = System.nanoTime();
                }
                handled++;
                if (handled == count) {
                    message.ackSync(Duration.ofSeconds(5));
                } else {
                    message.ack();
                }
            }
            return System.nanoTime() - started;
        }
    }

    public static void main(String[] args) throws Exception {
        int count = Integer.parseInt(args[4]);
        long elapsed =
                args[1].equals("mq9")
                        ? consumeMq9(args[0], args[2], args[3], count)
                        : consumeJetStream(args[0], args[2], args[3], count);
        System.out.println(elapsed / 1e9);
    }
}

// Prints the headers that jnats reads. test_headers.py describes the arguments.

import io.nats.client.Connection;
import io.nats.client.Message;
import io.nats.client.Nats;
import io.nats.client.Subscription;
import java.time.Duration;

public class HeaderReader {
    public static void main(String[] words) throws Exception {
        try (Connection connection = Nats.connect(words[0])) {
            for (int at = 1; at < words.length; at += 3) {
                read(connection, words[at], words[at + 1], Integer.parseInt(words[at + 2]));
            }
        }
    }

    private static void read(Connection connection, String subject, String body, int count)
            throws InterruptedException {
        String source = body.isEmpty() ? subject : connection.createInbox();
        Subscription subscription = connection.subscribe(source);
        if (!body.isEmpty()) {
            connection.publish(subject, source, body.getBytes());
        }
        for (int read = 0; read < count; read++) {
            Message message = subscription.nextMessage(Duration.ofMinutes(1));
            String payload = new String(message.getData());
            for (String name : message.getHeaders().keySet()) {
                String value = message.getHeaders().getFirst(name);
                System.out.println(String.join("\t", payload, name, value));
            }
        }
    }
}

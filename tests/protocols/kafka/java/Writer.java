import java.util.Map;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * Sends numbers until its input has a byte, and prints how many. Arguments: address, topic,
 * compression.
 */
public class Writer {
    public static void main(String[] arguments) throws Exception {
        Map<String, Object> options =
                Map.of("bootstrap.servers", arguments[0], "compression.type", arguments[2]);
        int count = 0;
        try (var producer =
                new KafkaProducer<>(options, new StringSerializer(), new StringSerializer())) {
            do {
                producer.send(new ProducerRecord<>(arguments[1], "java", "" + count++));
                Thread.sleep(2);
            } while (System.in.available() == 0);
        }
        System.out.println(count);
    }
}

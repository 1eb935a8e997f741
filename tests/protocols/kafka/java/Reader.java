import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;

/**
 * Reads a topic with the Java client. Arguments: address, topic, group, number of messages for the
 * group.
 */
public class Reader {
    public static void main(String[] arguments) {
        String topic = arguments[1];
        TopicPartition place = new TopicPartition(topic, 0);
        Map<String, Object> options =
                Map.of(
                        "bootstrap.servers",
                        arguments[0],
                        "group.id",
                        arguments[2],
                        "auto.offset.reset",
                        "earliest",
                        "enable.auto.commit",
                        false,
                        "max.poll.records",
                        1,
                        "group.instance.id",
                        "reader");
        try (KafkaConsumer<String, String> consumer =
                new KafkaConsumer<>(options, new StringDeserializer(), new StringDeserializer())) {
            System.out.println("partitions " + consumer.partitionsFor(topic).size());
            consumer.assign(List.of(place));
            consumer.seekToBeginning(List.of(place));
            long end = consumer.endOffsets(List.of(place)).get(place);
            while (consumer.position(place) < end) {
                consumer.poll(Duration.ofSeconds(1)).forEach(record -> print("read", record));
            }
            System.out.println(
                    "time " + consumer.offsetsForTimes(Map.of(place, 0L)).get(place).offset());
            System.out.println(
                    "later " + consumer.offsetsForTimes(Map.of(place, 1L << 42)).get(place));
            consumer.unsubscribe();
            consumer.subscribe(List.of(topic));
            for (int missing = Integer.parseInt(arguments[3]); missing > 0; ) {
                for (ConsumerRecord<String, String> record : consumer.poll(Duration.ofSeconds(1))) {
                    print("group", record);
                    missing--;
                }
            }
            consumer.commitSync();
        }
    }

    private static void print(String how, ConsumerRecord<String, String> record) {
        System.out.println(how + " " + record.offset() + " " + record.key() + " " + record.value());
    }
}

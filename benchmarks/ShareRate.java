import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;

/** Consumes messages as the only member of a share group, checks their order by key, and prints the rate. */
class ShareRate {
    public static void main(String[] words) {
        int wanted = Integer.parseInt(words[2]);
        String text = "org.apache.kafka.common.serialization.StringDeserializer";
        Map<String, Object> settings = Map.of(
                "bootstrap.servers", words[0], "group.id", words[1], "key.deserializer", text, "value.deserializer", text);
        Map<String, Integer> last = new HashMap<>();
        try (var consumer = new KafkaShareConsumer<String, String>(settings)) {
            consumer.subscribe(List.of(words[1]));
            long began = 0;
            for (int taken = 0; taken < wanted; ) {
                var records = consumer.poll(Duration.ofMillis(500));
                if (began == 0 && !records.isEmpty()) began = System.nanoTime();
                for (var record : records) {
                    int number = Integer.parseInt(record.value());
                    Integer before = last.put(record.key(), number);
                    if (before != null && before >= number) throw new IllegalStateException("out of order: " + number);
                    taken++;
                }
            }
            System.out.printf("%.0f messages/s%n", wanted / ((System.nanoTime() - began) / 1e9));
        }
    }
}

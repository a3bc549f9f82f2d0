import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Scanner;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;

/**
 * Consumes a topic as the only member of the share group of the same name, and checks the order by key.
 *
 * <p>Each line of input has a cluster's address and a number of messages to take from it. The answer is a line with the
 * number taken and the seconds that this took. One JVM thus serves all clusters, and is equally warm for each.
 */
class ShareRate {
    private final KafkaShareConsumer<String, String> consumer;
    private final Map<String, Integer> last = new HashMap<>();

    ShareRate(String servers, String topic) {
        String text = "org.apache.kafka.common.serialization.StringDeserializer";
        consumer = new KafkaShareConsumer<>(Map.of(
                "bootstrap.servers", servers, "group.id", topic, "key.deserializer", text, "value.deserializer", text));
        consumer.subscribe(List.of(topic));
    }

    int take(int wanted) {
        int taken = 0;
        while (taken < wanted) {
            for (var record : consumer.poll(Duration.ofMillis(500))) {
                int number = Integer.parseInt(record.value());
                Integer before = last.put(record.key(), number);
                if (before != null && before >= number) throw new IllegalStateException(number + " came after " + before);
                taken++;
            }
        }
        return taken;
    }

    public static void main(String[] arguments) {
        Map<String, ShareRate> members = new HashMap<>();
        for (var input = new Scanner(System.in); input.hasNext(); ) {
            ShareRate member = members.computeIfAbsent(input.next(), servers -> new ShareRate(servers, arguments[0]));
            int wanted = input.nextInt();
            long began = System.nanoTime();
            int taken = member.take(wanted);
            System.out.println(taken + " " + (System.nanoTime() - began) / 1e9);
        }
        members.values().forEach(member -> member.consumer.close());
    }
}

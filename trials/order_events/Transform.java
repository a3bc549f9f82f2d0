import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.serialization.*;

/** Copies the orders to the topic "refunds" in transactions, as a KIP-848 member. Any error ends the process. */
public class Transform {
    public static void main(String[] names) {
        String servers = System.getenv("KAFKA_SERVERS");
        Map<String, Object> reading = new HashMap<>(Map.of(
            "bootstrap.servers", servers, "group.id", "refunds", "group.protocol", "consumer",
            "auto.offset.reset", "earliest", "enable.auto.commit", false, "isolation.level", "read_committed"));
        if (names.length > 1) reading.put("group.instance.id", names[1]);
        Map<String, Object> writing = Map.of(
            "bootstrap.servers", servers, "transactional.id", names[0], "transaction.timeout.ms", 15000);
        try (var producer = new KafkaProducer<>(writing, new StringSerializer(), new StringSerializer());
             var consumer = new KafkaConsumer<>(reading, new StringDeserializer(), new StringDeserializer())) {
            producer.initTransactions();
            consumer.subscribe(List.of("orders"));
            for (long end = System.currentTimeMillis() + 600_000; System.currentTimeMillis() < end; ) {
                var orders = consumer.poll(Duration.ofMillis(200));
                if (orders.isEmpty()) continue;
                producer.beginTransaction();
                for (var order : orders) {
                    producer.send(new ProducerRecord<>("refunds", order.partition(), order.key(), order.value()));
                }
                producer.sendOffsetsToTransaction(orders.nextOffsets(), consumer.groupMetadata());
                producer.commitTransaction();
            }
        }
    }
}

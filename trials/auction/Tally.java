import java.util.*;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.*;

/** Counts the accepted bids of each lot, through a repartition topic and a state store. */
public class Tally {
    public static void main(String[] folder) {
        var builder = new StreamsBuilder();
        builder.<String, String>stream("accepted").groupBy((lot, bid) -> lot).count()
            .toStream().mapValues(count -> count.toString()).to("tallies");
        var settings = new Properties();
        settings.putAll(Map.of(
            "bootstrap.servers", System.getenv("KAFKA_SERVERS"), "application.id", "tally", "state.dir", folder[0],
            "processing.guarantee", "exactly_once_v2",
            "default.key.serde", Serdes.StringSerde.class, "default.value.serde", Serdes.StringSerde.class));
        new KafkaStreams(builder.build(), settings).start();
    }
}

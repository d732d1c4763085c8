// java Endless SERVERS TOPIC write FIRST_NUMBER
// java Endless SERVERS TOPIC classic|consumer GROUP
// Runs until its input is closed. Prints "sure VALUE" for each record that was acknowledged, or read and
// committed, and "unsure VALUE" for each record whose commit has failed.

import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Scanner;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

public class Endless {
  public static void main(String[] arguments) throws Exception {
    var input = new Thread(() -> new Scanner(System.in).hasNext());
    input.setDaemon(true);
    input.start();
    Map<String, Object> settings = new HashMap<>(Map.of("bootstrap.servers", arguments[0]));
    if (arguments[2].equals("write")) {
      var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
      for (long n = Long.parseLong(arguments[3]); input.isAlive(); n++) {
        String value = "{\"n\": " + n + "}";
        producer.send(new ProducerRecord<>(arguments[1], "" + n % 5, value), (where, error) -> {
          if (error == null) System.out.println("sure " + value);
        });
        Thread.sleep(50);
      }
      producer.close(Duration.ofSeconds(5));
      return;
    }
    settings.putAll(Map.of("group.protocol", arguments[2], "group.id", arguments[3]));
    settings.putAll(Map.of("auto.offset.reset", "earliest", "enable.auto.commit", false));
    try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
      consumer.subscribe(List.of(arguments[1]));
      while (input.isAlive()) {
        var records = consumer.poll(Duration.ofMillis(200));
        String outcome = "sure ";
        try {
          if (!records.isEmpty()) consumer.commitSync(Duration.ofSeconds(5));
        } catch (KafkaException error) {
          outcome = "unsure ";
        }
        for (var each : records) System.out.println(outcome + each.value());
      }
    }
  }
}

// java Endless SERVERS TOPIC write, with a line "KEY VALUE" of input for each record
// java Endless SERVERS TOPIC classic|consumer GROUP
// Runs until its input is closed. Prints "sure VALUE" for each record that was acknowledged, or read and
// committed, and "unsure VALUE" for each record whose commit has failed. A writer first prints "ready".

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
    var lines = new Scanner(System.in);
    Map<String, Object> settings = new HashMap<>(Map.of("bootstrap.servers", arguments[0]));
    if (arguments[2].equals("write")) {
      var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
      producer.partitionsFor(arguments[1]);
      System.out.println("ready");
      while (lines.hasNext()) {
        String key = lines.next(), value = lines.nextLine().strip();
        producer.send(new ProducerRecord<>(arguments[1], key, value), (where, error) -> {
          if (error == null) System.out.println("sure " + value);
        });
      }
      producer.close(Duration.ofSeconds(5));
      return;
    }
    var input = new Thread(lines::hasNext);
    input.setDaemon(true);
    input.start();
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

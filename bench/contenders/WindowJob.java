// java WindowJob SERVERS RECORDS CHECKPOINT_MS
//
// Sums the field "user" of JSON records for each key and minute, exactly once, in a Flink cluster inside this process.
// Each line of the standard input names a source and a sink topic. The program runs the job for it, and prints its rates
// as JSON. All jobs share the JVM, so the later ones run compiled code.

import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.IOException;
import java.io.Serializable;
import java.nio.charset.StandardCharsets;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Map;
import java.util.Scanner;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.functions.AggregateFunction;
import org.apache.flink.api.common.typeinfo.TypeInformation;
import org.apache.flink.api.common.typeinfo.Types;
import org.apache.flink.api.java.tuple.Tuple2;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.kafka.sink.KafkaSink;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.connector.kafka.source.enumerator.initializer.OffsetsInitializer;
import org.apache.flink.connector.kafka.source.reader.deserializer.KafkaRecordDeserializationSchema;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.flink.streaming.api.functions.windowing.WindowFunction;
import org.apache.flink.streaming.api.windowing.assigners.TumblingEventTimeWindows;
import org.apache.flink.streaming.api.windowing.windows.TimeWindow;
import org.apache.flink.util.Collector;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.producer.ProducerRecord;

public class WindowJob {
  static final ObjectMapper JSON = new ObjectMapper();
  static volatile Map<String, Double> rates;

  public static void main(String[] arguments) throws Exception {
    var lines = new Scanner(System.in);
    while (lines.hasNextLine()) {
      rates = null;
      var topics = lines.nextLine().split(" ");
      run(arguments[0], topics[0], topics[1], Long.parseLong(arguments[1]), Long.parseLong(arguments[2]));
      System.out.println(JSON.writeValueAsString(rates));
    }
  }

  static void run(String servers, String sourceTopic, String sinkTopic, long records, long checkpointMs)
      throws Exception {
    var environment = environment(checkpointMs);
    var source = source(servers, sourceTopic, sinkTopic, new Parse(), false);
    environment
        .fromSource(source, WatermarkStrategy.forBoundedOutOfOrderness(Duration.ofMillis(200)), "source")
        .keyBy(record -> record.f0, Types.STRING)
        .window(TumblingEventTimeWindows.of(Duration.ofMinutes(1)))
        .aggregate(new Sum(records), new Format<Long>())
        .sinkTo(sink(servers, sinkTopic));
    environment.execute();
  }

  static StreamExecutionEnvironment environment(long checkpointMs) {
    var options = Configuration.fromMap(Map.of(
        "execution.checkpointing.dir", Path.of("checkpoints").toUri().toString(),
        "pipeline.object-reuse", "true",
        "restart-strategy.type", "none",
        "jobmanager.bind-host", "127.0.0.1",
        "taskmanager.bind-host", "127.0.0.1",
        "rest.bind-address", "127.0.0.1"));
    return StreamExecutionEnvironment.createLocalEnvironment(1, options).enableCheckpointing(checkpointMs);
  }

  static <T> KafkaSource<T> source(
      String servers, String sourceTopic, String group, KafkaRecordDeserializationSchema<T> parse, boolean isLive) {
    var source = KafkaSource.<T>builder()
        .setBootstrapServers(servers)
        .setTopics(sourceTopic)
        .setGroupId(group)
        .setProperty("isolation.level", "read_committed")
        .setStartingOffsets(OffsetsInitializer.earliest())
        .setDeserializer(parse);
    return (isLive ? source : source.setBounded(OffsetsInitializer.latest())).build();
  }

  static KafkaSink<Tuple2<byte[], byte[]>> sink(String servers, String sinkTopic) {
    return KafkaSink.<Tuple2<byte[], byte[]>>builder()
        .setBootstrapServers(servers)
        .setRecordSerializer((result, context, time) -> new ProducerRecord<>(sinkTopic, result.f0, result.f1))
        .setDeliveryGuarantee(DeliveryGuarantee.EXACTLY_ONCE)
        .setTransactionalIdPrefix(sinkTopic)
        .setProperty("transaction.timeout.ms", "60000")
        .build();
  }

  static class Parse implements KafkaRecordDeserializationSchema<Tuple2<String, Long>> {
    public void deserialize(ConsumerRecord<byte[], byte[]> record, Collector<Tuple2<String, Long>> out)
        throws IOException {
      var key = new String(record.key(), StandardCharsets.UTF_8);
      out.collect(Tuple2.of(key, JSON.readTree(record.value()).get("user").asLong()));
    }

    public TypeInformation<Tuple2<String, Long>> getProducedType() {
      return Types.TUPLE(Types.STRING, Types.LONG);
    }
  }

  /** Measures the time from the first tick to the last, like the Stopwatch in state.py. */
  static class Stopwatch implements Serializable {
    final long records, ticks;
    long seen, beganNanos, beganCpuNanos, beganBrokerNanos;

    Stopwatch(long records) {
      this(records, records);
    }

    Stopwatch(long records, long ticks) {
      this.records = records;
      this.ticks = ticks;
    }

    void tick() {
      if (++seen == 1) {
        beganCpuNanos = cpuNanos();
        beganBrokerNanos = brokerNanos();
        beganNanos = System.nanoTime();
      } else if (seen == ticks) {
        rates = Map.of(
            "per_s", records * 1e9 / (System.nanoTime() - beganNanos),
            "per_cpu_s", records * 1e9 / Math.max(cpuNanos() - beganCpuNanos, 1),
            "broker_us", (brokerNanos() - beganBrokerNanos) / 1e3 / records);
      }
    }

    /** Returns the processor time of the benchmark's own process, in which the broker runs. */
    static long brokerNanos() {
      return ProcessHandle.current().parent().orElseThrow().info().totalCpuDuration().orElseThrow().toNanos();
    }

    static long cpuNanos() {
      return ProcessHandle.current().info().totalCpuDuration().orElseThrow().toNanos();
    }
  }

  static class Sum extends Stopwatch implements AggregateFunction<Tuple2<String, Long>, Long, Long> {
    Sum(long records) {
      super(records);
    }

    public Long add(Tuple2<String, Long> record, Long total) {
      tick();
      return total + record.f1;
    }

    public Long createAccumulator() {
      return 0L;
    }

    public Long getResult(Long total) {
      return total;
    }

    public Long merge(Long first, Long second) {
      return first + second;
    }
  }

  static class Format<T> implements WindowFunction<T, Tuple2<byte[], byte[]>, String, TimeWindow> {
    public void apply(String key, TimeWindow window, Iterable<T> totals, Collector<Tuple2<byte[], byte[]>> out)
        throws IOException {
      var result = Map.of("start", window.getStart(), "end", window.getEnd(), "value", totals.iterator().next());
      out.collect(Tuple2.of(key.getBytes(StandardCharsets.UTF_8), JSON.writeValueAsBytes(result)));
    }
  }
}

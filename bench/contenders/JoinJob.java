// java JoinJob SERVERS RECORDS CHECKPOINT_MS
//
// Joins two topics in which each left record has one partner, exactly once. Each line of the standard input has the
// sources as LEFT,RIGHT, the sink, "interval" or "as_of", and optionally "dicts". The program prints its rates as JSON.
// The DataStream API has no temporal join, so AsOf is written the way in which Flink's SQL implements that join.

import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.Scanner;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.functions.OpenContext;
import org.apache.flink.api.common.state.MapState;
import org.apache.flink.api.common.state.MapStateDescriptor;
import org.apache.flink.api.common.typeinfo.TypeInformation;
import org.apache.flink.api.common.typeinfo.Types;
import org.apache.flink.api.java.tuple.Tuple2;
import org.apache.flink.connector.kafka.source.reader.deserializer.KafkaRecordDeserializationSchema;
import org.apache.flink.streaming.api.datastream.KeyedStream;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.flink.streaming.api.functions.co.KeyedCoProcessFunction;
import org.apache.flink.streaming.api.functions.co.ProcessJoinFunction;
import org.apache.flink.util.Collector;
import org.apache.kafka.clients.consumer.ConsumerRecord;

public class JoinJob {
  static final TypeInformation<byte[]> BYTES = TypeInformation.of(byte[].class);

  /** Ticks for the first record of either source, and for each pair. The sources and the join have their own threads. */
  static volatile WindowJob.Stopwatch watch;
  static volatile boolean hasBegun, writesDicts;

  public static void main(String[] arguments) throws Exception {
    var records = Long.parseLong(arguments[1]);
    var lines = new Scanner(System.in);
    while (lines.hasNextLine()) {
      var words = lines.nextLine().split(" ");
      var topics = words[0].split(",");
      watch = new WindowJob.Stopwatch(records, records / 2 + 1);
      hasBegun = false;
      writesDicts = words.length > 3;
      WindowJob.rates = null;

      var environment = WindowJob.environment(Long.parseLong(arguments[2]));
      var left = keyed(environment, arguments[0], topics[0], words[1]);
      var right = keyed(environment, arguments[0], topics[1], words[1]);
      var type = Types.<Tuple2<byte[], byte[]>>TUPLE(BYTES, BYTES);
      var pairs = words[2].equals("as_of")
          ? left.connect(right).process(new AsOf(), type)
          : left.intervalJoin(right).between(Duration.ofSeconds(-10), Duration.ZERO).process(new Interval(), type);
      pairs.sinkTo(WindowJob.sink(arguments[0], words[1]));
      environment.execute();
      System.out.println(WindowJob.JSON.writeValueAsString(WindowJob.rates));
    }
  }

  static KeyedStream<Tuple2<String, byte[]>, String> keyed(
      StreamExecutionEnvironment environment, String servers, String topic, String group) {
    var watermarks = WatermarkStrategy.<Tuple2<String, byte[]>>forBoundedOutOfOrderness(Duration.ofSeconds(10));
    return environment
        .fromSource(WindowJob.source(servers, topic, group, new Read(), false), watermarks, topic)
        .keyBy(record -> record.f0, Types.STRING);
  }

  static synchronized void begin() {
    if (!hasBegun) {
      watch.tick();
      hasBegun = true;
    }
  }

  static Tuple2<byte[], byte[]> combine(String key, long leftMs, byte[] left, long rightMs, byte[] right)
      throws IOException {
    byte[] value;
    if (writesDicts) {
      value = WindowJob.JSON.writeValueAsBytes(Map.of("at", leftMs, "after_ms", leftMs - rightMs));
    } else {
      value = Arrays.copyOf(left, left.length + right.length);
      System.arraycopy(right, 0, value, left.length, right.length);
    }
    watch.tick();
    return Tuple2.of(key.getBytes(StandardCharsets.UTF_8), value);
  }

  static class Read implements KafkaRecordDeserializationSchema<Tuple2<String, byte[]>> {
    public void deserialize(ConsumerRecord<byte[], byte[]> record, Collector<Tuple2<String, byte[]>> out) {
      if (!hasBegun) {
        begin();
      }
      out.collect(Tuple2.of(new String(record.key(), StandardCharsets.UTF_8), record.value()));
    }

    public TypeInformation<Tuple2<String, byte[]>> getProducedType() {
      return Types.TUPLE(Types.STRING, BYTES);
    }
  }

  static class Interval extends ProcessJoinFunction<Tuple2<String, byte[]>, Tuple2<String, byte[]>, Tuple2<byte[], byte[]>> {
    public void processElement(
        Tuple2<String, byte[]> left, Tuple2<String, byte[]> right, Context context, Collector<Tuple2<byte[], byte[]>> out)
        throws IOException {
      out.collect(combine(left.f0, context.getLeftTimestamp(), left.f1, context.getRightTimestamp(), right.f1));
    }
  }

  /** Keeps each left record until the watermark has passed it, and the versions of each key that it can still meet. */
  static class AsOf
      extends KeyedCoProcessFunction<String, Tuple2<String, byte[]>, Tuple2<String, byte[]>, Tuple2<byte[], byte[]>> {
    transient MapState<Long, List<byte[]>> waiting;
    transient MapState<Long, byte[]> versions;

    public void open(OpenContext context) {
      waiting = getRuntimeContext().getMapState(new MapStateDescriptor<>("waiting", Types.LONG, Types.LIST(BYTES)));
      versions = getRuntimeContext().getMapState(new MapStateDescriptor<>("versions", Types.LONG, BYTES));
    }

    public void processElement1(Tuple2<String, byte[]> left, Context context, Collector<Tuple2<byte[], byte[]>> out)
        throws Exception {
      var values = waiting.get(context.timestamp());
      values = values == null ? new ArrayList<>(1) : values;
      values.add(left.f1);
      waiting.put(context.timestamp(), values);
      context.timerService().registerEventTimeTimer(context.timestamp());
    }

    public void processElement2(Tuple2<String, byte[]> right, Context context, Collector<Tuple2<byte[], byte[]>> out)
        throws Exception {
      versions.put(context.timestamp(), right.f1);
    }

    public void onTimer(long leftMs, OnTimerContext context, Collector<Tuple2<byte[], byte[]>> out) throws Exception {
      var validMs = Long.MIN_VALUE;
      for (long versionMs : versions.keys()) {
        if (versionMs <= leftMs) {
          validMs = Math.max(validMs, versionMs);
        }
      }
      if (validMs != Long.MIN_VALUE) {
        for (var left : waiting.get(leftMs)) {
          out.collect(combine(context.getCurrentKey(), leftMs, left, validMs, versions.get(validMs)));
        }
      }
      waiting.remove(leftMs);
      for (var entries = versions.iterator(); entries.hasNext(); ) {
        if (entries.next().getKey() < validMs) {
          entries.remove();
        }
      }
    }
  }
}

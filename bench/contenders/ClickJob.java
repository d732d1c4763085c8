// java ClickJob SERVERS RECORDS CHECKPOINT_MS
//
// The README's pipeline: counts the clicks and the visitors of each page and minute, exactly once. The standard input is
// as for WindowJob. If a line has a third word, the job follows its source until the JVM is killed, and the program
// prints its process id instead of the rates.

import java.io.IOException;
import java.time.Duration;
import java.util.HashMap;
import java.util.Map;
import java.util.Scanner;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.functions.AggregateFunction;
import org.apache.flink.api.common.typeinfo.Types;
import org.apache.flink.api.java.tuple.Tuple2;
import org.apache.flink.streaming.api.windowing.assigners.TumblingEventTimeWindows;
import org.apache.flink.util.Collector;
import org.apache.kafka.clients.consumer.ConsumerRecord;

public class ClickJob {
  public static void main(String[] arguments) throws Exception {
    var lines = new Scanner(System.in);
    while (lines.hasNextLine()) {
      var words = lines.nextLine().split(" ");
      var isLive = words.length > 2;
      var watermarks = WatermarkStrategy.<Tuple2<String, Long>>forBoundedOutOfOrderness(Duration.ofSeconds(10))
          .withIdleness(Duration.ofMinutes(1));
      var bytes = Types.PRIMITIVE_ARRAY(Types.BYTE);
      var environment = WindowJob.environment(Long.parseLong(arguments[2]));
      environment
          .fromSource(WindowJob.source(arguments[0], words[0], words[1], new Parse(), isLive), watermarks, "source")
          .keyBy(click -> click.f0, Types.STRING)
          .window(TumblingEventTimeWindows.of(Duration.ofMinutes(1)))
          .aggregate(
              new Totals(Long.parseLong(arguments[1])),
              new WindowJob.Format<Map<String, Long>>(),
              Types.TUPLE(Types.LONG, Types.MAP(Types.LONG, Types.BOOLEAN)), // explicit types avoid the slow Kryo
              Types.<Tuple2<byte[], byte[]>>TUPLE(bytes, bytes))
          .sinkTo(WindowJob.sink(arguments[0], words[1]));
      WindowJob.rates = null;
      if (isLive) {
        environment.executeAsync();
      } else {
        environment.execute();
      }
      var result = isLive ? Map.of("pid", ProcessHandle.current().pid()) : WindowJob.rates;
      System.out.println(WindowJob.JSON.writeValueAsString(result));
    }
  }

  static class Parse extends WindowJob.Parse {
    public void deserialize(ConsumerRecord<byte[], byte[]> record, Collector<Tuple2<String, Long>> out)
        throws IOException {
      var click = WindowJob.JSON.readTree(record.value());
      out.collect(Tuple2.of(click.get("page").asText(), click.get("user").asLong()));
    }
  }

  /** Keeps the number of clicks, and the set of users. */
  static class Totals extends WindowJob.Stopwatch
      implements AggregateFunction<Tuple2<String, Long>, Tuple2<Long, Map<Long, Boolean>>, Map<String, Long>> {
    Totals(long records) {
      super(records);
    }

    public Tuple2<Long, Map<Long, Boolean>> add(Tuple2<String, Long> click, Tuple2<Long, Map<Long, Boolean>> totals) {
      tick();
      totals.f0++;
      totals.f1.put(click.f1, true);
      return totals;
    }

    public Tuple2<Long, Map<Long, Boolean>> createAccumulator() {
      return Tuple2.of(0L, new HashMap<>());
    }

    public Map<String, Long> getResult(Tuple2<Long, Map<Long, Boolean>> totals) {
      return Map.of("clicks", totals.f0, "users", (long) totals.f1.size());
    }

    public Tuple2<Long, Map<Long, Boolean>> merge(
        Tuple2<Long, Map<Long, Boolean>> first, Tuple2<Long, Map<Long, Boolean>> second) {
      first.f0 += second.f0;
      first.f1.putAll(second.f1);
      return first;
    }
  }
}

// java EventTime CASE_FILE...
//
// Runs windows and joins on the records of each file, and writes the results to a file with the suffix ".out".
//
// A running job reads the two inputs of a join in an order that depends on timing. This program therefore lets Flink's
// DataStream API or SQL planner build the operator, and feeds that operator through Flink's own test harness: each
// record, and then the watermark of that record's input.
//
// The first line of a file is the case, with all spans in milliseconds:
//   tumbling LATENESS SIZE | hopping LATENESS SIZE STEP | session LATENESS GAP
//   interval LATENESS BEFORE AFTER inner|left | as_of LATENESS inner|left
// Each further line is a record: INPUT KEY ID TIME. A negative ID deletes the key from the table of "as_of".
// The lines of the output are:
//   window KEY START END TIMESTAMP ID... | pair LEFT_ID RIGHT_ID|null [TIMESTAMP] | late INPUT ID

import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.stream.Stream;
import org.apache.flink.api.common.eventtime.BoundedOutOfOrdernessWatermarks;
import org.apache.flink.api.common.eventtime.WatermarkOutput;
import org.apache.flink.api.common.typeinfo.Types;
import org.apache.flink.api.dag.Transformation;
import org.apache.flink.api.java.functions.KeySelector;
import org.apache.flink.streaming.api.datastream.KeyedStream;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.flink.streaming.api.functions.co.ProcessJoinFunction;
import org.apache.flink.streaming.api.functions.windowing.ProcessWindowFunction;
import org.apache.flink.streaming.api.transformations.OneInputTransformation;
import org.apache.flink.streaming.api.transformations.TwoInputTransformation;
import org.apache.flink.streaming.api.watermark.Watermark;
import org.apache.flink.streaming.api.windowing.assigners.EventTimeSessionWindows;
import org.apache.flink.streaming.api.windowing.assigners.SlidingEventTimeWindows;
import org.apache.flink.streaming.api.windowing.assigners.TumblingEventTimeWindows;
import org.apache.flink.streaming.api.windowing.assigners.WindowAssigner;
import org.apache.flink.streaming.api.windowing.windows.TimeWindow;
import org.apache.flink.streaming.runtime.streamrecord.StreamRecord;
import org.apache.flink.streaming.util.AbstractStreamOperatorTestHarness;
import org.apache.flink.streaming.util.KeyedOneInputStreamOperatorTestHarness;
import org.apache.flink.streaming.util.KeyedTwoInputStreamOperatorTestHarness;
import org.apache.flink.table.api.bridge.java.StreamTableEnvironment;
import org.apache.flink.table.data.GenericRowData;
import org.apache.flink.table.data.RowData;
import org.apache.flink.table.data.StringData;
import org.apache.flink.table.data.TimestampData;
import org.apache.flink.table.runtime.typeutils.RowDataSerializer;
import org.apache.flink.table.types.logical.BigIntType;
import org.apache.flink.table.types.logical.TimestampType;
import org.apache.flink.table.types.logical.VarCharType;
import org.apache.flink.types.RowKind;
import org.apache.flink.util.Collector;
import org.apache.flink.util.OutputTag;

@SuppressWarnings({"rawtypes", "unchecked"})
public class EventTime {
  record Event(int input, String key, long id, long time) {
    static Event parse(String line) {
      var words = line.split(" ");
      return new Event(Integer.parseInt(words[0]), words[1], Long.parseLong(words[2]), Long.parseLong(words[3]));
    }

    /** SQL operators expect the binary rows that they would receive over the network. */
    RowData row() {
      var kind = id < 0 ? RowKind.DELETE : RowKind.INSERT;
      var row = GenericRowData.ofKind(kind, StringData.fromString(key), id, TimestampData.fromEpochMillis(time));
      return ROWS.toBinaryRow(row).copy();
    }
  }

  /** The watermark of one input, from Flink's generator for bounded lateness. */
  static class Watermarks implements WatermarkOutput {
    final BoundedOutOfOrdernessWatermarks<String> generator;
    long current = Long.MIN_VALUE;

    Watermarks(Duration lateness) {
      generator = new BoundedOutOfOrdernessWatermarks<>(lateness);
    }

    Watermark after(Event event) {
      generator.onEvent("", event.time, this);
      generator.onPeriodicEmit(this);
      return new Watermark(current);
    }

    public void emitWatermark(org.apache.flink.api.common.eventtime.Watermark watermark) {
      current = watermark.getTimestamp();
    }

    public void markIdle() {}

    public void markActive() {}
  }

  static class ListIds extends ProcessWindowFunction<String, String, String, TimeWindow> {
    public void process(String key, Context context, Iterable<String> lines, Collector<String> out) {
      var text = new StringBuilder();
      lines.forEach(line -> text.append(" ").append(Event.parse(line).id));
      var window = context.window();
      out.collect("window %s %d %d %d%s".formatted(key, window.getStart(), window.getEnd(), window.maxTimestamp(), text));
    }
  }

  static class PairIds extends ProcessJoinFunction<String, String, String> {
    public void processElement(String left, String right, Context context, Collector<String> out) {
      out.collect("pair %d %d %d".formatted(Event.parse(left).id, Event.parse(right).id, context.getTimestamp()));
    }
  }

  static final RowDataSerializer ROWS = new RowDataSerializer(VarCharType.STRING_TYPE, new BigIntType(), new TimestampType(3));
  static final OutputTag<String> LATE = new OutputTag<>("late", Types.STRING);

  final StreamExecutionEnvironment environment = StreamExecutionEnvironment.getExecutionEnvironment().setParallelism(1);
  final List<String> output = new ArrayList<>();
  final String[] words;
  final List<String> lines;

  EventTime(List<String> file) {
    words = file.get(0).split(" ");
    lines = file.subList(1, file.size());
  }

  public static void main(String[] arguments) throws Exception {
    for (var name : arguments) {
      Files.write(Path.of(name + ".out"), new EventTime(Files.readAllLines(Path.of(name))).run());
    }
    System.exit(0);
  }

  List<String> run() throws Exception {
    switch (words[0]) {
      case "tumbling" -> windows(TumblingEventTimeWindows.of(span(2)));
      case "hopping" -> windows(SlidingEventTimeWindows.of(span(2), span(3)));
      case "session" -> windows(EventTimeSessionWindows.withGap(span(2)));
      case "interval" -> intervalJoin(words[4].equals("left"));
      case "as_of" -> sqlJoin(words[2] + " JOIN r FOR SYSTEM_TIME AS OF l.t ON l.k = r.k", ", PRIMARY KEY (k) NOT ENFORCED", lines);
      default -> throw new IllegalArgumentException("unknown case: " + words[0]);
    }
    return output;
  }

  Duration span(int index) {
    return Duration.ofMillis(Long.parseLong(words[index]));
  }

  KeyedStream<String, String> keyedLines() {
    KeySelector<String, String> key = line -> Event.parse(line).key;
    return environment.fromData("").keyBy(key, Types.STRING);
  }

  void windows(WindowAssigner<Object, TimeWindow> assigner) throws Exception {
    var built = (OneInputTransformation)
        keyedLines().window(assigner).sideOutputLateData(LATE).process(new ListIds()).getTransformation();
    var harness = new KeyedOneInputStreamOperatorTestHarness<String, String, String>(
        built.getOperatorFactory(), built.getStateKeySelector(), built.getStateKeyType());
    harness.open();
    var watermarks = new Watermarks(span(1));
    for (var line : lines) {
      var event = Event.parse(line);
      harness.processElement(new StreamRecord<>(line, event.time));
      harness.processWatermark(watermarks.after(event));
    }
    harness.processWatermark(Watermark.MAX_WATERMARK);
    output.addAll(harness.extractOutputValues());
    noteLate(harness);
  }

  /** Only SQL has the left join, and only the DataStream API sets late records aside, so the left join uses both. */
  void intervalJoin(boolean isLeft) throws Exception {
    var joined = keyedLines().intervalJoin(keyedLines()).between(span(2).negated(), span(3))
        .sideOutputLeftLateData(LATE).sideOutputRightLateData(LATE).process(new PairIds());
    var harness = feed((TwoInputTransformation) joined.getTransformation(), lines, false);
    var late = new HashSet<>(noteLate(harness));
    if (isLeft) {
      var bounds = "r.t BETWEEN l.t - INTERVAL '%d' MINUTE AND l.t + INTERVAL '%d' MINUTE"
          .formatted(span(2).toMinutes(), span(3).toMinutes());
      sqlJoin("LEFT JOIN r ON l.k = r.k AND " + bounds, "", lines.stream().filter(line -> !late.contains(line)).toList());
    } else {
      output.addAll(harness.extractOutputValues());
    }
  }

  void sqlJoin(String join, String rightConstraint, List<String> given) throws Exception {
    var tables = StreamTableEnvironment.create(environment);
    var table = "CREATE TABLE %s (k STRING, id BIGINT, t TIMESTAMP(3), WATERMARK FOR t AS t%s) WITH ('connector' = 'datagen')";
    tables.executeSql(table.formatted("l", ""));
    tables.executeSql(table.formatted("r", rightConstraint));
    // The query uses every column, so the operator's rows have the columns of both tables in their declared order.
    var query = tables.sqlQuery("SELECT l.k, l.id, l.t, r.k, r.id, CAST(r.t AS TIMESTAMP(3)) FROM l " + join);
    Stream<Transformation<?>> steps = tables.toDataStream(query).getTransformation().getTransitivePredecessors().stream();
    var built = (TwoInputTransformation) steps.filter(TwoInputTransformation.class::isInstance).findFirst().orElseThrow();
    var harness = feed(built, given, true);
    for (var row : (List<RowData>) harness.extractOutputValues()) {
      output.add("pair %d %s".formatted(row.getLong(1), row.isNullAt(4) ? null : row.getLong(4)));
    }
  }

  AbstractStreamOperatorTestHarness feed(TwoInputTransformation built, List<String> given, boolean asRows) throws Exception {
    var harness = new KeyedTwoInputStreamOperatorTestHarness(
        built.getOperator(), built.getStateKeySelector1(), built.getStateKeySelector2(), built.getStateKeyType());
    harness.setup(built.getOutputType().createSerializer(environment.getConfig().getSerializerConfig()));
    harness.open();
    Watermarks left = new Watermarks(span(1)), right = new Watermarks(span(1));
    for (var line : given) {
      var event = Event.parse(line);
      var record = new StreamRecord<Object>(asRows ? event.row() : line, event.time);
      if (event.input == 0) {
        if (words[0].equals("as_of") && event.time <= Math.min(left.current, right.current)) {
          output.add("late 0 " + event.id); // Flink's temporal join has no output for late records, and still joins them.
        }
        harness.processElement1(record);
        harness.processWatermark1(left.after(event));
      } else {
        harness.processElement2(record);
        harness.processWatermark2(right.after(event));
      }
    }
    harness.processBothWatermarks(Watermark.MAX_WATERMARK);
    return harness;
  }

  List<String> noteLate(AbstractStreamOperatorTestHarness<String> harness) {
    var records = harness.getSideOutput(LATE);
    List<String> late = records == null ? List.of() : records.stream().map(StreamRecord::getValue).toList();
    late.stream().map(Event::parse).forEach(event -> output.add("late %d %d".formatted(event.input, event.id)));
    return late;
  }
}

"""Runs what ``log.process`` takes in a test, without brokers, threads or waiting."""

import time
from collections import Counter
from collections.abc import Callable, Sequence
from datetime import datetime
from typing import Any, Final, Unpack

import msgspec

from raftlog.client.producer.core import plain_integer
from raftlog.client.settings import ProcessSettings
from raftlog.client.work.work import Output
from raftlog.errors import ConfigError, StateMismatch
from raftlog.model.stateful import FOREVER, span_ms
from raftlog.processing.calling.output_check import InvalidReturnValue, encoded
from raftlog.processing.event_time.partition import PartitionState
from raftlog.processing.planning.stages import plan_stages, with_batch_format
from raftlog.processing.regrouping import Source
from raftlog.processing.state_lookup import StateFormat
from raftlog.processing.stored_state.layout import PROGRESS_KEY
from raftlog.record.encoding import check_is_list, encode_key, encode_value
from raftlog.record.types import GivenHeaders, Record
from raftlog.testing.driver_stages import PlainStage, ProducerCheck, StatefulStage
from raftlog.util.units import Span
from raftlog.windows import Window


class _StateCopy(dict[Any, Any]):
    """A dict whose keys are bytes, but can also be looked up as strings or integers, as in a table."""

    def __getitem__(self, key: Any) -> Any:
        return super().__getitem__(encoded(key, encode_key))

    def __contains__(self, key: object) -> bool:
        return super().__contains__(encoded(key, encode_key))

    def get(self, key: Any, default: Any = None) -> Any:
        return super().get(encoded(key, encode_key), default)


class ProcessDriver:
    """Runs a function, a class, a window or a join as the workers of ``log.process`` do, for one partition::

        driver = ProcessDriver(first_of_the_day, state=raftlog.State())
        assert len(driver.send("/home", key=7)) == 1
        assert driver.send("/home", key=7) == []
        driver.advance_clock("25h")
        assert driver.state == {}

    The driver uses the worker's engine, and stores state through the same serializer. Its clock moves only
    when you move it. Where a worker would retry a call or write a dead letter, the driver raises the error.
    It then skips that record or timer, as the worker would, and can still be used.

    Args:
        fn: As for :meth:`raftlog.Log.process`.
        source: The source topic, a ``regroup``, or a list of those.
        sink: The topic of the outputs that name none.
        now_ms: The time at which the clock starts, in milliseconds since the epoch. The default is now.
        group, batch_format, schema, record_columns, value, settings: As for :meth:`raftlog.Log.process`.
            Settings for retries, transactions and actors are checked, but have no effect. In every
            ``order``, the function receives a plain Record.
        workers, until: These have no effect, so that you can pass the same arguments as in your program.

    Raises:
        ConfigError: ``log.process`` would reject these arguments.
    """

    def __init__(
        self,
        fn: Callable[..., Any],
        source: Source = "in",
        sink: str | None = "out",
        *,
        now_ms: int | None = None,
        group: str = "test",
        workers: int | tuple[int, int] = 1,
        until: str | None = None,
        batch_format: str | None = None,
        schema: Any = None,
        record_columns: Sequence[str] | None = None,
        value: str | None = None,
        **settings: Unpack[ProcessSettings],
    ) -> None:
        planned = plan_stages(source, sink, group, fn, until=None, settings=settings)
        planned = with_batch_format(planned, batch_format, schema, record_columns, value)

        self.outputs: Final[list[Record[bytes]]] = []
        """All outputs so far, as a consumer would read them."""
        self.late: Final[list[Record[bytes]]] = []
        """All late records so far, as a consumer of ``<group>.late`` would read them."""
        self._now_ms = time.time_ns() // 1_000_000 if now_ms is None else now_ms

        self._stages = [
            StatefulStage(work, function, self._now_ms)
            if work.config.is_stateful
            else PlainStage(work, function)
            for work, function in planned
        ]
        """The stages, each after those whose outputs it reads."""
        self._stateful = [stage for stage in self._stages if isinstance(stage, StatefulStage)]
        self._internal_topics = {work.sink for work, _ in planned[:-1]}
        read = dict.fromkeys(topic for work, _ in planned for topic in work.source)
        self._sources = [topic for topic in read if topic not in self._internal_topics]

        # These count the input and output records of each topic, which gives the records their offsets.
        self._input_counts = Counter[str]()
        self._output_counts = Counter[str]()

    @property
    def _last_stage(self) -> StatefulStage:
        if not isinstance(last := self._stages[-1], StatefulStage):
            raise ConfigError("the function has neither state nor event_time")
        return last

    @property
    def now_ms(self) -> int:
        """The time of the clock, in milliseconds since the epoch."""
        return self._now_ms

    @property
    def watermark_ms(self) -> int:
        """The watermark, as the function would find it in ``state.watermark_ms``."""
        return self._last_stage.part.watermark

    @property
    def state(self) -> dict[Any, Any]:
        """A copy of each key's value, or of its open windows, as :meth:`raftlog.Log.state` would show it."""
        stage = self._last_stage
        is_window = isinstance(stage.function, Window)
        holder: Any = stage.function if is_window else stage.work.config.state
        serde = holder._serde if is_window else holder and holder.serde
        # The last argument is the serde for keys, of which there is none here.
        state_format = StateFormat(stage.work.group, is_window, serde, None)

        builder = state_format.new_builder()
        progress = msgspec.json.encode(stage.part.progress())
        entries = [*stage.part.store.entries.items(), (PROGRESS_KEY, progress)]
        builder.apply([Record(state_format.topic, 0, 0, 0, address, entry) for address, entry in entries])
        return _StateCopy((key, state_format.decode_value(key, row)) for key, row in builder.rows.items())

    def send(
        self,
        value: Any,
        key: bytes | str | int | None = None,
        *,
        topic: str | None = None,
        timestamp_ms: int | datetime | None = None,
        headers: GivenHeaders = (),
    ) -> list[Record[bytes]]:
        """Process a record, and return its outputs together with those of any timers that fire as a result.

        Args:
            value: The value as for a producer's ``send``. It is encoded before ``value_deserializer`` gets
                it.
            key: The key. A record needs one to have state.
            topic: The record's source topic. It is only needed if there are several.
            timestamp_ms: The record's timestamp. The default is the time of the clock.
            headers: A dict or pairs of names and values. A value is bytes, a string or None.

        Raises:
            ConfigError: ``topic`` is not one of the sources.
            InvalidRecord: The record has no key or an invalid time, or a part of it has an unsupported type.
            StateMismatch: The driver has been drained.
        """
        self._receive(value, key, topic, timestamp_ms, headers)
        return self._run()

    def send_batch(
        self,
        values: Sequence[Any],
        keys: Sequence[bytes | str | int | None] | None = None,
        *,
        topic: str | None = None,
        timestamp_ms: int | datetime | None = None,
    ) -> list[Record[bytes]]:
        """Process several records like :meth:`send`. A function with ``batch_size`` receives them
        together.
        """
        check_is_list(values, "values", "record")
        check_is_list(keys, "keys", "record")
        for value, key in list(zip(values, [None] * len(values) if keys is None else keys, strict=True)):
            self._receive(value, key, topic, timestamp_ms, ())
        return self._run()

    def _receive(
        self,
        value: Any,
        key: Any,
        topic: str | None,
        timestamp_ms: int | datetime | None,
        headers: GivenHeaders,
    ) -> None:
        if topic is None and len(self._sources) == 1:
            topic = self._sources[0]
        if topic is None or topic not in self._sources:
            raise ConfigError(f"topic must be one of {self._sources}, got {topic!r}")
        if any(stage.part.watermark == FOREVER for stage in self._stateful):
            raise StateMismatch("the driver has been drained", hint="create a new driver for further records")

        value = None if value is None else encode_value(value)
        encoded_key = None if key is None else encode_key(key)
        time_ms = plain_integer(timestamp_ms)
        (given,) = ProducerCheck.checked([Output(value, encoded_key, topic, headers, None, time_ms)])
        self._deliver(self._record_of(given, topic, self._input_counts))

    def _deliver(self, record: Record) -> None:
        for stage in self._stages:
            if record.topic in stage.work.source:
                stage.receive(record, self._now_ms)

    def advance_clock(self, span: Span) -> list[Record[bytes]]:
        """Move the clock forward by a span such as "1h", and return the outputs of the timers that fire.

        Without event time, the clock stops just after each timer, which therefore fires punctually. With
        event time, the clock only matters for ``idle``.
        """
        end_ms = self._now_ms + span_ms(span, "span", 0)
        on_clock = [stage.part for stage in self._stateful if stage.work.config.event_time is None]
        outputs = []
        while True:
            timers = [timer[0] for part in on_clock if (timer := part.store.first_timer(end_ms))]
            self._now_ms = max(self._now_ms, min(timers) + 1) if timers else end_ms
            outputs += self._run(lambda part: part.follow_clock(self._now_ms))
            if not timers:
                return outputs

    def advance_watermark(self, to_ms: int) -> list[Record[bytes]]:
        """Advance the watermark of every source to this event time, as newer records or an earlier stage
        would, and return the outputs of the timers that fire.

        Raises:
            ConfigError: The driver has no ``event_time``.
        """
        self._require_event_time("advance_watermark")

        def advance(part: PartitionState) -> None:
            for source in part.inputs:
                if source.place.topic in self._sources:
                    source.clock.advance_to(to_ms)
            part.follow_inputs()

        return self._run(advance)

    def drain(self) -> list[Record[bytes]]:
        """Close all windows and fire all timers, as ``until="drain"`` does, and return their outputs.

        Raises:
            ConfigError: The driver has no ``event_time``.
        """
        self._require_event_time("drain")
        return self._run(PartitionState.drain)

    def _require_event_time(self, method: str) -> None:
        if self._stages[-1].work.config.event_time is None:
            raise ConfigError(f"{method} requires event_time: use advance_clock to fire timers")

    def _run(self, change: Callable[[PartitionState], None] | None = None) -> list[Record[bytes]]:
        """Run each stage in turn, return the new outputs, and raise the first error.

        ``change`` is applied to a stage's partition once that has processed the outputs of the earlier
        stages.
        """
        first_output = len(self.outputs)
        errors = list[BaseException]()
        for stage in self._stages:
            errors += self._run_stage(stage)
            if change is not None and isinstance(stage, StatefulStage):
                change(stage.part)
                errors += self._run_stage(stage)
        if errors:
            raise errors[0]
        return self.outputs[first_output:]

    def _run_stage(self, stage: PlainStage | StatefulStage) -> list[BaseException]:
        """Pass a stage's outputs on, and return its errors."""
        errors = list[BaseException]()
        for outcome in stage.run(self._now_ms):
            if isinstance(outcome, BaseException):
                errors.append(outcome)
                continue
            for output in outcome.all_outputs():
                if (topic := output.topic or stage.work.sink) is None:
                    errors.append(InvalidReturnValue("an output without a topic, but no sink is set"))
                elif topic in self._internal_topics:
                    self._deliver(self._record_of(output, topic, self._output_counts))
                else:
                    destination = self.late if outcome.kind == "late" else self.outputs
                    destination.append(self._record_of(output, topic, self._output_counts))
        return errors

    def _record_of(self, output: Output, topic: str, offsets: Counter[str]) -> Record[bytes]:
        offsets[topic] += 1
        return Record(
            topic,
            partition=0 if topic in self._internal_topics else output.partition or 0,
            offset=offsets[topic] - 1,
            timestamp_ms=self._now_ms if output.timestamp_ms is None else output.timestamp_ms,
            key=output.key,
            value=output.value,
            headers=output.headers,
        )

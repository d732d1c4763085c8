"""Runs a function with state, a window or a join in a test, without brokers, threads or waiting."""

from __future__ import annotations

import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, Final, Unpack, cast

import msgspec

from raftlog.client.producer.headers import check_headers
from raftlog.client.producer.routes import DEFAULT_MESSAGE_BYTES_MAX
from raftlog.client.settings import ProcessSettings
from raftlog.client.work.work import Output
from raftlog.errors import ConfigError, StateMismatch
from raftlog.processing.calling.call_watch import CallWatch
from raftlog.processing.calling.caller import is_callable_class
from raftlog.processing.calling.output import Converter
from raftlog.processing.calling.output_check import FailedResult, OutputCheck, encoded
from raftlog.processing.engine.call import StateCall
from raftlog.processing.engine.early_results import early_items
from raftlog.processing.engine.skipped_calls import SkippedCalls
from raftlog.processing.engine.step import Step
from raftlog.processing.event_time.partition import PartitionState
from raftlog.processing.item import Item
from raftlog.processing.planning.arguments import describe_work
from raftlog.processing.state_lookup import StateFormat
from raftlog.processing.stored_state.layout import PROGRESS_KEY
from raftlog.record.codec import check_timestamp
from raftlog.record.encoding import encode_key, encode_value
from raftlog.record.rows import as_bytes
from raftlog.record.types import GivenHeaders, Record
from raftlog.regrouping import check_join_order
from raftlog.stateful import FOREVER, span_ms
from raftlog.util.units import Span
from raftlog.windows import Window

_GROUP: Final = "test"


class _StateCopy(dict[Any, Any]):
    """A dict whose keys are bytes, but can also be looked up as strings or integers, as in a table."""

    def __getitem__(self, key: Any) -> Any:
        return super().__getitem__(encoded(key, encode_key))

    def __contains__(self, key: object) -> bool:
        return super().__contains__(encoded(key, encode_key))

    def get(self, key: Any, default: Any = None) -> Any:
        return super().get(encoded(key, encode_key), default)


class _Failures:
    """Lets a step pause at every failure, so that the driver can raise it."""

    def __init__(self) -> None:
        self.skipped = SkippedCalls()

    def skip_at_once(self, item: Item[Record], error: BaseException) -> bool:
        return False

    def may_continue_after(self, dead_letter: Item[Record], *, has_progressed: bool) -> bool:
        return True


class ProcessDriver:
    """Runs a function with state, a window or a join as a worker of ``log.process`` does, for one partition::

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
        source: The name of the source topic, or for a join the names of all of them.
        sink: The topic of the outputs that name none.
        now_ms: The time at which the clock starts, in milliseconds since the epoch. The default is now.
        settings: As for :meth:`raftlog.Log.process`, with ``state``, ``event_time`` or both. Settings for
            retries, transactions and actors are checked, but have no effect.

    Raises:
        ConfigError: ``log.process`` would reject these arguments, or they have neither state nor event time.
    """

    def __init__(
        self,
        fn: Callable[..., Any],
        source: str | Sequence[str] = "in",
        sink: str = "out",
        *,
        now_ms: int | None = None,
        **settings: Unpack[ProcessSettings],
    ) -> None:
        check_join_order(source, fn)
        work = self._work = describe_work(source, sink, _GROUP, fn, until=None, settings=settings)
        config = work.config
        if not config.is_stateful:
            raise ConfigError("ProcessDriver needs state or event_time: call any other function directly")

        self.outputs: Final[list[Record[bytes]]] = []
        """All outputs so far, as a consumer would read them."""
        self.late: Final[list[Record[bytes]]] = []
        """All late records so far, as a consumer of ``<group>.late`` would read them."""
        self._sink = sink
        self._now_ms = time.time_ns() // 1_000_000 if now_ms is None else now_ms

        if is_callable_class(fn):
            fn = fn(*config.fn_constructor_args, **config.fn_constructor_kwargs)

        if isinstance(fn, Window):
            serde = fn._serde
        elif config.state is not None:
            serde = config.state.serde
        else:
            serde = None
        # The format decodes the stored state. Its second argument says whether a key's state is divided into
        # windows, and the last one is the serde for keys, of which there is none here.
        self._format = StateFormat(_GROUP, isinstance(fn, Window), serde, None)

        # StateCall checks all outputs with ``_checked``. The converter's own check is never used, so it can
        # be None.
        self._call = StateCall(work, fn, Converter(work, cast("OutputCheck", None)), _checked)
        # ``_part`` is the state of the only partition.
        self._part = PartitionState.empty(0, work, self._call.operator)
        # Before the watermark advances past an idle input, a real worker checks that no records of that input
        # are in flight. This driver never has any in flight. A partition that has ended skips the check, so
        # set that flag from the start, although the input is still to come.
        self._part.has_ended = True
        self._part.follow_clock(self._now_ms)

        # These count the input and output records of each topic, which gives the records their offsets.
        self._input_counts = Counter[str]()
        self._output_counts = Counter[str]()

    @property
    def now_ms(self) -> int:
        """The time of the clock, in milliseconds since the epoch."""
        return self._now_ms

    @property
    def watermark_ms(self) -> int:
        """The watermark, as the function would find it in ``state.watermark_ms``."""
        return self._part.watermark

    @property
    def state(self) -> dict[Any, Any]:
        """A copy of each key's value, or of its open windows, as :meth:`raftlog.Log.state` would show it."""
        builder = self._format.new_builder()
        progress = msgspec.json.encode(self._part.progress())
        entries = [*self._part.store.entries.items(), (PROGRESS_KEY, progress)]
        builder.apply([Record(self._format.topic, 0, 0, 0, address, entry) for address, entry in entries])
        rows = builder.rows
        return _StateCopy((key, self._format.decode_value(key, row)) for key, row in rows.items())

    def send(
        self,
        value: Any,
        key: bytes | str | int | None = None,
        *,
        topic: str | None = None,
        timestamp_ms: int | None = None,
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
        sources = self._work.source
        if topic is None and len(sources) == 1:
            topic = sources[0]
        if topic is None or topic not in sources:
            raise ConfigError(f"topic must be one of {list(sources)}, got {topic!r}")
        if self._part.watermark == FOREVER:
            raise StateMismatch("the driver has been drained", hint="create a new driver for further records")

        value = None if value is None else encode_value(value)
        encoded_key = None if key is None else encode_key(key)
        (given,) = _checked(
            [Output(value, encoded_key, topic=topic, headers=headers, timestamp_ms=timestamp_ms)]
        )
        self._part.input_of(topic).receive([self._record_of(given, self._input_counts)], self._now_ms)
        return self._run()

    def advance_clock(self, span: Span) -> list[Record[bytes]]:
        """Move the clock forward by a span such as "1h", and return the outputs of the timers that fire.

        Without event time, the clock stops just after each timer, which therefore fires punctually. With
        event time, the clock only matters for ``idle``.
        """
        end_ms = self._now_ms + span_ms(span, "span", 0)
        part = self._part
        outputs = []
        while True:
            timer = part.store.first_timer(end_ms) if self._work.config.event_time is None else None
            if timer is None:
                self._now_ms = end_ms
            else:
                timer_ms = timer[0]
                self._now_ms = max(self._now_ms, timer_ms + 1)
            part.follow_clock(self._now_ms)
            outputs += self._run()
            if timer is None:
                return outputs

    def advance_watermark(self, to_ms: int) -> list[Record[bytes]]:
        """Advance the watermark of every source to this event time, as newer records or an earlier stage
        would, and return the outputs of the timers that fire.

        Raises:
            ConfigError: The driver has no ``event_time``.
        """
        self._require_event_time("advance_watermark")
        for source in self._part.inputs:
            source.clock.advance_to(to_ms)
        self._part.follow_inputs()
        return self._run()

    def drain(self) -> list[Record[bytes]]:
        """Close all windows and fire all timers, as ``until="drain"`` does, and return their outputs.

        Raises:
            ConfigError: The driver has no ``event_time``.
        """
        self._require_event_time("drain")
        self._part.drain()
        return self._run()

    def _require_event_time(self, method: str) -> None:
        if self._work.config.event_time is None:
            raise ConfigError(f"{method} requires event_time: use advance_clock to fire timers")

    def _run(self) -> list[Record[bytes]]:
        """Process the waiting record and the due timers, return their outputs, and raise the first error."""
        partition = self._part
        first_output = len(self.outputs)
        errors = list[BaseException]()
        # A step calls the function for the waiting records and due timers, and ends at the first failure.
        # Later steps skip the record that has failed.
        failures = _Failures()
        self._call.update_limits(self._now_ms, DEFAULT_MESSAGE_BYTES_MAX)

        while partition.has_work():
            step = Step(self._call, failures, [partition])
            step.run(CallWatch(0.0), sys.maxsize)
            # ``early_items`` has the early results, which a real worker adds to its next commit.
            for item in step.items[partition] + early_items(partition):
                destination = self.late if item.kind == "late" else self.outputs
                destination.extend(
                    self._record_of(output, self._output_counts) for output in item.all_outputs()
                )
            if step.failure is not None:
                error = step.failure.error
                errors.append(error.error if isinstance(error, FailedResult) else error)
                # Mark the record as a dead letter, so that the next step skips it.
                failures.skipped.add(Item(step.current.record, is_dead=True))
            partition.note_committed(partition.progress())

        if errors:
            raise errors[0]
        return self.outputs[first_output:]

    def _record_of(self, output: Output, offsets: Counter[str]) -> Record[bytes]:
        topic = output.topic or self._sink
        offsets[topic] += 1
        timestamp_ms = self._now_ms if output.timestamp_ms is None else output.timestamp_ms
        return Record(
            topic,
            partition=output.partition or 0,
            offset=offsets[topic] - 1,
            timestamp_ms=timestamp_ms,
            key=output.key,
            value=output.value,
            headers=output.headers,
        )


def _checked(outputs: list[Output]) -> list[Output]:
    """Check outputs as a producer does, and give their parts the types that a consumer returns."""
    for index, output in enumerate(outputs):
        if output.timestamp_ms is not None:
            check_timestamp(output.timestamp_ms)
        value = None if output.value is None else as_bytes(output.value, "value")
        key = None if output.key is None else as_bytes(output.key, "key")
        headers = tuple(check_headers(output.headers or ()))
        outputs[index] = Output(
            value,
            key,
            topic=output.topic,
            headers=headers,
            partition=output.partition,
            timestamp_ms=output.timestamp_ms,
        )
    return outputs

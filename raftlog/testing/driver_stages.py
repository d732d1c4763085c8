"""Runs one stage of a pipeline for ``ProcessDriver``, in the caller's thread and with the worker's own
code.
"""

import inspect
import sys
from collections.abc import Callable, Iterator
from typing import Any, Final, cast

import msgspec

from raftlog.client.cluster.waiting import result_of
from raftlog.client.producer.headers import check_headers
from raftlog.client.producer.routes import DEFAULT_MESSAGE_BYTES_MAX
from raftlog.client.work.runner import LoopThread, Raised
from raftlog.client.work.work import Output, Work
from raftlog.processing.calling.batch_call import batch_call
from raftlog.processing.calling.call_watch import CallWatch
from raftlog.processing.calling.caller import is_async, is_callable_class
from raftlog.processing.calling.output import Converter
from raftlog.processing.calling.output_check import FailedResult, OutputCheck
from raftlog.processing.calling.yielding import collect_yielded
from raftlog.processing.engine.call import StateCall
from raftlog.processing.engine.early_results import early_items
from raftlog.processing.engine.skipped_calls import SkippedCalls
from raftlog.processing.engine.step import Step
from raftlog.processing.event_time.forwarding import Forwarder
from raftlog.processing.event_time.partition import PartitionState
from raftlog.processing.item import Item
from raftlog.processing.stored_state.layout import WATERMARK_HEADER
from raftlog.record.codec import check_timestamp
from raftlog.record.rows import as_bytes
from raftlog.record.types import Record

type Outcome = Item[Record] | BaseException


class ProducerCheck:
    """Stands in for an ``OutputCheck``, which needs a cluster."""

    @staticmethod
    def sink_accepts(_value: bytes, _key: bytes | None) -> bool:
        """Return False, so that every result goes through :meth:`checked`."""
        return False

    @staticmethod
    def checked(outputs: list[Output]) -> list[Output]:
        """Check outputs as a producer does, and give their parts the types that a consumer returns."""
        for index, output in enumerate(outputs):
            if output.timestamp_ms is not None:
                check_timestamp(output.timestamp_ms)
            value = None if output.value is None else as_bytes(output.value, "value")
            key = None if output.key is None else as_bytes(output.key, "key")
            headers = tuple(check_headers(output.headers or ()))
            outputs[index] = Output(value, key, output.topic, headers, output.partition, output.timestamp_ms)
        return outputs


class _Failures:
    """Lets a step pause at every failure, so that the driver can raise it."""

    def __init__(self) -> None:
        self.skipped = SkippedCalls()

    def skip_at_once(self, item: Item[Record], error: BaseException) -> bool:
        return False

    def may_continue_after(self, dead_letter: Item[Record], *, has_progressed: bool) -> bool:
        return True


def _constructed(work: Work, function: Callable[..., Any]) -> Callable[..., Any]:
    if not is_callable_class(function):
        return function
    instance: Callable[..., Any] = function(
        *work.config.fn_constructor_args, **work.config.fn_constructor_kwargs
    )
    return instance


def _cause_of(error: BaseException) -> BaseException:
    return error.error if isinstance(error, FailedResult) else error


class PlainStage:
    """A stage without state and event time."""

    def __init__(self, work: Work, function: Callable[..., Any]) -> None:
        self.work: Final = work
        self._function = _constructed(work, function)
        self._converter = Converter(work, cast("OutputCheck", ProducerCheck))
        self._loop = LoopThread("raftlog-driver")
        self._waiting: list[Record] = []

    def receive(self, record: Record, _now_ms: int) -> None:
        """Add a record for the next run."""
        self._waiting.append(record)

    def run(self, _now_ms: int) -> Iterator[Outcome]:
        """Call the function for the waiting records, and yield each one's outputs or error."""
        while self._waiting:
            records = self._waiting[: self.work.config.batch_size or 1]
            plan = self._plan_for(records)
            if plan is not None:
                records = records[: plan.size]
            del self._waiting[: len(records)]

            try:
                results = self._results_of(records, plan)
            except Exception as error:  # noqa: BLE001  The driver raises it, after the other records.
                yield _cause_of(error)
                continue
            for record, result in zip(records, results, strict=True):
                yield _cause_of(result.error) if isinstance(result, Raised) else Item(record, outputs=result)

    def _plan_for(self, records: list[Record]) -> Any:
        """Return the columns for a batch, if they are inferred from the records."""
        columns = self.work.columns
        if columns is None or columns.inference is None:
            return None
        return columns.plan(records) or columns.plan(records, ([], self._waiting[len(records) :]))

    def _results_of(self, records: list[Record], plan: Any) -> list[Any]:
        if self.work.config.batch_size is not None:
            batch = batch_call(self._function, self._converter, self.work, plan)
            return batch.convert(self._awaited(batch.call(records)), records)
        returned = self._converter.deserializing(self._function)(records[0])
        return [self._converter.result_of(self._awaited(returned), records[0])]

    def _awaited(self, returned: Any) -> Any:
        """Finish the call of an ``async`` function. The test may have an event loop of its own."""
        if inspect.isasyncgen(returned):
            return result_of(self._loop.submit(lambda: collect_yielded(lambda _: returned, None)))
        if inspect.iscoroutine(returned) and is_async(self._function):
            return result_of(self._loop.submit(lambda: returned))
        return returned

    def __del__(self) -> None:
        if hasattr(self, "_loop"):  # The user's constructor may have raised.
            self._loop.close()


class StatefulStage:
    """A stage with state or event time, which has one partition."""

    def __init__(self, work: Work, function: Callable[..., Any], now_ms: int) -> None:
        self.work: Final = work
        self.function: Final = _constructed(work, function)
        converter = Converter(work, cast("OutputCheck", ProducerCheck))
        self._call = StateCall(work, self.function, converter, ProducerCheck.checked)
        self._call.consumes_runs = False  # Runs of records write in bulk, which needs a real sink.
        self.part: Final = PartitionState.empty(0, work, self._call.operator)
        # Before the watermark advances past an idle input, a real worker checks that no records of that input
        # are in flight. This driver never has any in flight. A partition that has ended skips the check, so
        # set that flag from the start, although the input is still to come.
        self.part.has_ended = True
        self.part.follow_clock(now_ms)
        self._forwarder = Forwarder(work, {0: self.part})

    def receive(self, record: Record, now_ms: int) -> None:
        """Add a record for the next run."""
        self.part.input_of(record.topic).receive([record], now_ms)

    def run(self, now_ms: int) -> Iterator[Outcome]:
        """Process the waiting records and the due timers, and yield their outputs and errors."""
        part = self.part
        # A step ends at the first failure, and later steps skip the record that has failed.
        failures = _Failures()
        self._call.update_limits(now_ms, DEFAULT_MESSAGE_BYTES_MAX)
        while part.has_work():
            step = Step(self._call, failures, [part])
            step.run(CallWatch(0.0), sys.maxsize)
            # ``early_items`` has the early results, which a real worker adds to its next commit.
            yield from step.items[part] + early_items(part)
            if step.failure is not None:
                yield _cause_of(step.failure.error)
                failures.skipped.add(Item(step.current.record, is_dead=True))
            part.note_committed(part.progress())

        if self.work.sink in self.work.internal_topics and (promises := self._forwarder.unsent(1)):
            header = WATERMARK_HEADER, msgspec.json.encode(self._forwarder.message(promises, 1))
            self._forwarder.note_committed(promises, 0.0)
            yield Item(part.stand_in, outputs=[Output(b"", headers=(header,), timestamp_ms=now_ms)])

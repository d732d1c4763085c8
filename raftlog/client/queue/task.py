"""A task, as its worker has it, and the ids by which others ask for it."""

from __future__ import annotations

import math
import re
from asyncio import _get_running_loop, current_task
from contextlib import suppress
from threading import get_ident
from types import TracebackType
from typing import Any, Final, NamedTuple, Protocol, Self

import msgspec

from raftlog.client.processing.output import ENDINGS, is_end
from raftlog.errors import Closed, ConfigError, InvalidRecord, RecordTooLarge, SerializationError, UnknownTask
from raftlog.net.rpc_queues import NOTE_CHARS_MAX
from raftlog.record.task_records import ID_HEADER, priority_of
from raftlog.record.types import Record
from raftlog.record.value_types import RecordT
from raftlog.units import Span

_ID: Final = re.compile(r"([0-9]{1,9})-([0-9]{1,18})-(-?[0-9]{1,19})")


class NoSuchId(UnknownTask, ConfigError):
    """No task was put with this id, and ``put`` makes none like it."""


class TaskId(NamedTuple):
    """Where a task is, and about when it was put there."""

    partition: int
    offset: int
    time_ms: int

    def __str__(self) -> str:
        return f"{self.partition}-{self.offset}-{self.time_ms}"

    @classmethod
    def parse(cls, given: str) -> Self:
        """The parts of an id that ``put`` has returned.

        Raises:
            ConfigError: it is none.
        """
        found = _ID.fullmatch(given) if isinstance(given, str) else None
        if found is None:
            raise NoSuchId(f"{given!r:.300} is no id of a task, as queue.put returns them, or not any more")
        return cls(*map(int, found.groups()))


class TaskDescription(NamedTuple):
    """What is known of a task."""

    state: str
    """"waiting", "running", "delayed" or "finished"."""
    failed: int
    """How often it has failed."""


class TaskStatus(msgspec.Struct, frozen=True):
    """What a task does, or what has become of it."""

    state: str
    """"waiting", "delayed" or "running"; then "done", "failed" or "cancelled". It is "finished" if these
    cannot be told apart: the result has expired, or the queue keeps none."""
    failed: int = 0
    """How often it has failed, until it has ended."""
    due_in: float = 0.0
    """Seconds for which it is still delayed."""
    progress: float | None = None
    """From 0 to 1, as its worker has last said while it runs."""
    note: str = ""
    """What the worker has said with that; or why the task has failed."""


class Held(NamedTuple):
    """A task that others must not get, for the worker that has it."""

    partition: int
    offset: int
    term: int
    """Of its record."""
    failed: int


class TaskEnds(Protocol):
    """The queue to which a worker says how its tasks ended. Any thread may call these methods."""

    def finish(self, task: Task, result: Any) -> None:
        """It is done."""

    def give_back(self, task: Task, delay: Span | None, *, counts: bool) -> None:
        """Others may have it."""

    def fail(self, task: Task, why: str | BaseException, dead_letters: str | None = None) -> None:
        """It has failed for good."""

    def raised(self, task: Task, error: Exception) -> None:
        """The work on it has raised this."""

    def progressed(self, task: Task) -> None:
        """It has noted how far it has come."""

    def dropped(self, task: Held) -> None:
        """Nobody has it any more, and nobody has said how it ended."""


class Task(Record[RecordT], frozen=False, eq=False, weakref=True, gc=True):  # type: ignore[misc]  # msgspec allows it
    """A record that is to be done once. Use it in a ``with`` (or ``async with``): at the end it is done, and
    if the block raises, somebody tries it again. Any thread may say how it ended.

    Attributes:
        result: what :meth:`raftlog.Queue.result` returns for it; None: nothing.
        is_lost: it is not this worker's any more: it was cancelled, or took too long, or the worker was cut
            off and somebody else has it.
        is_suspect: whoever had it last was lost, perhaps because of it.
    """

    failed: int = 0
    """How often it has failed before."""
    result: Any = None
    is_lost: bool = False
    is_suspect: bool = False
    is_over: bool = False
    """Whether this worker has said how it ended."""
    _term: int = -1
    _owner: Any = None
    _raw: bytes | None = None
    """The value in the log, if ``value`` was made of it."""
    _safe_until: float = math.inf
    """Later its leader may take it back, unless that has heard that it begins."""
    _entered_by: int = 0
    """See :func:`running_here`."""
    _progress: tuple[float, str] | None = None

    @property
    def id(self) -> str:
        """The id that ``put`` has returned."""
        for name, value in self.headers:
            if name == ID_HEADER and value:
                return value.decode(errors="replace")
        return str(TaskId(self.partition, self.offset, self.timestamp_ms))

    @property
    def priority(self) -> int:
        """The one with which it was put."""
        return priority_of(self.headers)

    @property
    def attempt(self) -> int:
        """1 when the task is tried for the first time."""
        return self.failed + 1

    def progress(self, fraction: float, note: str = "") -> None:
        """Say how far the work has come, for :meth:`raftlog.Queue.inspect`. This does not wait.

        Args:
            fraction: from 0 to 1.
            note: what it does now; the first 200 characters count.
        """
        if not isinstance(note, str) or not 0 <= fraction <= 1:
            raise ConfigError(
                f"progress is a number from 0 to 1 and a text, not {fraction!r} and {note!r:.100}"
            )
        self._progress = float(fraction), note[:NOTE_CHARS_MAX].encode(errors="replace").decode()
        self._owner.progressed(self)

    def done(self, result: Any = None) -> None:
        """The task is finished. This does not wait; ``queue.flush()`` does.

        Args:
            result: what others get who ask for it: bytes, or an argument of the queue's ``serde``. It is
                written together with the end of the task.
        """
        self._owner.finish(self, self.result if result is None else result)

    def retry(self, delay: Span | None = None) -> None:
        """The task has failed: somebody tries it again, unless it has failed too often.

        Args:
            delay: seconds until then. Default: the queue's ``retry_delay``, twice as long each time.
        """
        self._owner.give_back(self, delay, counts=True)

    def fail(self, why: str | BaseException = "", dead_letters: str | None = None) -> None:
        """The task has failed for good: it goes to the topic of dead letters, with the reason.

        Args:
            why: what is known of it.
            dead_letters: another topic than the queue's. It is created if it does not exist.
        """
        self._owner.fail(self, why, dead_letters)

    def release(self, delay: Span = 0.0) -> None:
        """Give the task back as if nobody had had it.

        Args:
            delay: seconds before which nobody gets it.
        """
        self._owner.give_back(self, delay, counts=False)

    def __enter__(self) -> Self:
        self._entered_by = running_here()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        if self.is_over:
            return False
        if error is None:
            try:
                self.done()
            except (
                InvalidRecord,
                SerializationError,
                RecordTooLarge,
            ) as refusal:  # the result cannot be written
                self._owner.raised(self, refusal)
            return False
        if is_end(error):
            with suppress(Closed):  # others have it by now
                self.release()
            return False
        self._owner.raised(self, error)
        return not isinstance(error, ENDINGS)

    async def __aenter__(self) -> Self:
        return self.__enter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        return self.__exit__(kind, error, trace)

    def __del__(self) -> None:
        if not (self.is_over or self.is_lost or self._owner is None):
            self._owner.dropped(self._held)

    @property
    def _held(self) -> Held:
        return Held(self.partition, self.offset, self._term, self.failed)

    def __repr__(self) -> str:
        return f"<raftlog.Task {self.id} of {self.topic!r}, attempt {self.attempt}>"

    def __reduce__(self) -> tuple[Any, ...]:
        """Another process gets the record, and cannot say how the task ended."""
        fields = (
            self.topic,
            self.partition,
            self.offset,
            self.timestamp_ms,
            self.key,
            self.value,
            self.headers,
        )
        return Record, fields

    @property
    def record(self) -> Record:
        """The record as it is in the log."""
        value = self.value if self._raw is None else self._raw
        return Record(
            self.topic, self.partition, self.offset, self.timestamp_ms, self.key, value, self.headers
        )


def running_here() -> int:
    """A number for the asyncio task that calls this, or else for the thread."""
    return get_ident() if _get_running_loop() is None else id(current_task())

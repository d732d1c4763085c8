"""What a worker of ``log.process`` reports about itself. Both clients and brokers use this definition."""

from typing import Final, NamedTuple, TypeAlias

import msgspec

REPORT_INTERVAL_S: Final = 5.0
"""How often a worker repeats its report."""
REPORT_EXPIRY_S: Final = 20.0
"""A worker counts as lost if a broker has received no report from it for this long."""
REMEMBERED_S: Final = 86_400
"""How long a worker keeps counting the records that it has skipped. If the skip could not be stored in the
cluster's metadata, the health report also shows it only for this long.
"""
TEXT_CHARS_MAX: Final = 1_000
"""The maximum length of each string in a report."""
SOURCES_MAX: Final = 100
"""The maximum number of source topics in a report."""
FRAMES_MAX: Final = 10
FRAME_CHARS_MAX: Final = 200
"""The maximum length of a file's or a function's name in a frame."""
Frames: TypeAlias = tuple[tuple[str, int, str], ...]
"""The file, line and function of a traceback's last frames, innermost last. Source text may hold secrets."""

WORKING: Final = "working"
WAITING: Final = "waiting"
STUCK: Final = "stuck"
FINISHED: Final = "finished"
"""The state of a worker that has reached the end which ``until=`` asked for."""
STOPPED: Final = "stopped"
"""The state of a worker that was told to stop."""
ABANDONED: Final = "abandoned"
"""The presence of a group that has had neither a member nor a commit for a long time."""
FAILED: Final = "failed"
"""The state of a worker that has ended with an error."""
LOST: Final = "lost"
"""The state of a worker that has gone silent, for example because it was killed. Brokers assign it."""
ENDED_STATES: Final = (FINISHED, STOPPED, FAILED, LOST)
RUNNING: Final = "running"
"""The *presence* of a group that has members or workers. Otherwise its presence is LOST, STOPPED or FINISHED,
depending on how the last of them ended.
"""


class WorkerReport(msgspec.Struct, frozen=True, array_like=True):
    """A worker's status, as it travels from the worker to brokers and from there to ``describe_group``.

    Reports are never stored on disk. To report something new, add a field with a default at the end. Brokers
    of an older release drop the fields that they do not know.
    """

    state: str = WORKING
    """One of the states above. A worker is "waiting" while it repeats a call that fails, and "stuck" while a
    call takes unusually long. The type is not a literal, so that later releases can add states.
    """
    for_s: float = 0.0
    """For how many seconds the worker has been in this state."""
    record: str | None = None
    """The record that the worker is waiting for or is stuck at, such as "texts[2] offset 17"."""
    error: str | None = None
    """The worker's last error, which it may have overcome since."""
    error_age_s: float = 0.0
    """How many seconds ago that error occurred."""
    skipped: int = 0
    """How many records were deleted before the worker could read them. See :class:`RecentCount`."""
    skipped_stored: int = 0
    """How many of the records in ``skipped`` have also been stored in the cluster's metadata as a data-loss
    report.
    """
    state_entries: int = 0
    """The number of entries in the worker's keyed state."""
    state_bytes: int = 0
    """The encoded size of the worker's keyed state, including the keys."""
    skip_argument: str | None = None
    """The argument that would skip ``record``, such as "dead_letter_on=KeyError". It is None if the worker is
    not waiting for a record, or if the function has raised RetryLater.
    """
    has_scattered_keys: bool = False
    """True if the worker has seen the same key in different partitions. The records of that key are then
    processed separately, which makes the results incomplete.
    """
    doubt: str | None = None
    """A warning about a probable mistake in the program, such as a join that has never matched or an optional
    field that has never had a value.
    """
    records_in_per_s: float | None = None
    """The worker's recent throughput. This and the next two fields are None until it has been measured."""
    records_out_per_s: float | None = None
    busy: float | None = None
    """The share of the recent time, from 0 to 1, in which the worker has processed records."""
    call_s: float | None = None
    """The mean duration of the recent calls. This and the next field are None until a call has ended."""
    batch_size: float | None = None
    """The mean number of records in those calls."""
    frames: Frames = ()
    """Where ``error`` was raised."""

    def aged(self, seconds: float) -> WorkerReport:
        """Return the report as it reads ``seconds`` after it was made."""
        return msgspec.structs.replace(
            self, for_s=self.for_s + seconds, error_age_s=self.error_age_s + seconds
        )


class ProcessorSetup(msgspec.Struct, frozen=True, array_like=True):
    """The arguments of ``log.process`` that brokers need to interpret a report. All workers share them."""

    sources: tuple[str, ...]
    is_queue: bool = False
    """True if the group is a task queue rather than a consumer group, as with ``order="none"``."""
    dead_letters: str | None = None
    """The dead-letter topic, or None if each source has its default one."""
    starts_at_earliest: bool = True
    """Whether the workers read a partition from its first record if the group has no offset in it."""
    sink: str | None = None
    function: str | None = None
    """The name of the function or class, or a description of the window or join."""


class RecentCount(NamedTuple):
    """A count that returns to 0 once it has not grown for :data:`REMEMBERED_S` seconds."""

    total: int = 0
    grew_at: float = 0.0

    def at(self, now: float) -> int:
        """Return the count at the time ``now``, in seconds."""
        return self.total if now - self.grew_at < REMEMBERED_S else 0

    def plus(self, count: int, now: float) -> RecentCount:
        """Return the count after it has grown by ``count``."""
        return RecentCount(self.at(now) + count, now) if count else self


def error_type_of(error: str) -> str:
    """Return the exception's class name from an error such as "ValueError: bad input", or "Exception" if the
    error does not begin with one. Unlike the message, the name cannot quote a record.
    """
    name = error.partition(":")[0]
    return name if name.isascii() and name.isidentifier() and len(name) <= 100 else "Exception"

"""The public types for keyed state and event time in ``log.process``. See docs/process/state.md."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from raftlog import serde as serdes
from raftlog.errors import ConfigError
from raftlog.model.time_field import TimeField
from raftlog.util.units import Span, number_in

if TYPE_CHECKING:
    from raftlog.record.types import Record

NEVER: Final = -(2**62)
"""The watermark before the first record."""
FOREVER: Final = 2**62
"""The watermark after ``until="drain"``."""


def span_ms(span: Span, name: str, minimum: int = 1) -> int:
    """Convert a string such as "10s", a timedelta or a number of seconds to milliseconds.

    Raises:
        ConfigError: the value is not a span, or is below ``minimum`` milliseconds.
    """
    seconds = number_in("s", span, name)
    if not isinstance(seconds, int | float) or not minimum <= seconds * 1000 < FOREVER:
        raise ConfigError(f'{name} must be a span of at least {minimum} ms, such as "10s", got {span!r}')
    return round(seconds * 1000)


class KeyState:
    """The state of one key, which ``fn`` and ``on_timer`` receive and may change.

    A change counts only if the call returns. A key with neither a value nor a timer is deleted.
    """

    __slots__ = ("_fired_ms", "_watermark_ms", "timer_ms", "value")

    def __init__(
        self,
        value: Any = None,
        timer_ms: int | None = None,
        watermark_ms: int = NEVER,
        fired_ms: int | None = None,
    ) -> None:
        self.value = value
        """The key's value, or None if it has none."""
        self.timer_ms = timer_ms
        """The time of the key's timer in milliseconds since the epoch, or None. The timer fires once the
        watermark has passed it.
        """
        self._watermark_ms = watermark_ms
        self._fired_ms = fired_ms

    @property
    def fired_ms(self) -> int | None:
        """In ``on_timer``, the time to which the timer was set. Otherwise the value is None."""
        return self._fired_ms

    @property
    def watermark_ms(self) -> int:
        """The time before which no more records are expected. Without event time, this is the clock.

        Until there is a watermark, the value is far below zero, and a timer that is set relative to it counts
        from the record's time instead.
        """
        return self._watermark_ms


class State:
    """Gives each key a value and a timer. ``fn`` is then called with the record and its :class:`KeyState`.

    With the default serde, these types come back as they were stored: None, bool, int, float, str, list,
    tuple, dict (also with keys such as integers or tuples), bytes, bytearray, set, frozenset, Counter,
    OrderedDict, datetime, date, time, timedelta, Decimal, UUID and NumPy's numbers. Any other type, such as
    an array, a dataclass or a subclass of these, makes the call fail, and so do NaN and infinity.

    A timer that is set to a time in the past fires when the watermark next advances. If ``on_timer`` keeps
    failing for a key, the worker clears the timer, and copies the key and its value to the dead-letter topic,
    with a ``dead.offset`` of -1.

    Without event time, the watermark waits for a clock that was set back to catch up, but follows a
    correction of more than 3 hours at once. A timer that was set while the clock was wrong keeps its time.

    Args:
        on_timer: Called with the key and its state when the key's timer fires. It returns outputs, like
            ``fn``. If it is None, a timer deletes its key.
        serde: Converts values to and from bytes. By default, values are stored as JSON, which is extended so
            that sets, bytes, dates and keys that are not strings come back as they were stored.

    Raises:
        ConfigError: An argument has the wrong type.
    """

    def __init__(
        self, on_timer: Callable[[bytes, KeyState], Any] | None = None, serde: serdes.Serde[Any] = serdes.json
    ) -> None:
        if not (on_timer is None or callable(on_timer)):
            raise ConfigError(f"on_timer must be callable or None, got {on_timer!r}")
        self.on_timer = on_timer
        self.serde = check_serde(serde)


def check_serde(serde: serdes.Serde[Any]) -> serdes.Serde[Any]:
    """Return the argument if it can serialize and deserialize, and raise ConfigError otherwise."""
    if not all(callable(getattr(serde, name, None)) for name in ("serialize", "deserialize")):
        raise ConfigError(f"serde must have the methods serialize and deserialize, got {serde!r}")
    return serde


class EventTime:
    """Makes timers and windows follow the timestamps of the records instead of the clock.

    **Times.** A record is invalid if its time is negative, has no zone, looks like seconds or microseconds,
    or is more than a minute ahead of the worker's clock. An *outlier* is more than a minute ahead of the
    records before it and of the next three. It is counted, but does not advance the watermark. In a backlog,
    records from a clock that was steadily fast can still make others late, so raise ``lateness`` for those.

    **Late records.** A record is late for tumbling and hopping windows if all its windows have closed, for
    sessions if it touches no open one and its own would have closed, for a join if it is behind both
    watermarks, and for your own function if it is behind its partition's watermark. Its copy has the headers
    ``late.topic``, ``late.partition``, ``late.offset`` and ``late.watermark``. Which records are late can
    depend on timing in a join and after a ``regroup``, but only among those that exceed the lateness.

    **Drains.** For your own function, the watermark advances as usual during a drain. If it has ``on_timer``,
    a late record stops the drain with StateMismatch. A timer that is set during the drain fires only if it is
    not later than the newest record, so finish a key when ``state.watermark_ms`` is ``2**62``.

    **Compared with Flink.** Windows and joins follow the rules of Flink 2.3, except that each partition has
    its own watermark, that watermark is 1 ms higher and ignores outliers, a late record is never joined, and
    a table's deletion is freed after a day of event time.

    Stages that you build by hand, with ``forward=True`` and ``lateness="upstream"``, follow the same rules as
    those of :func:`raftlog.regroup`, but you manage the topic between them. Its watermarks are empty records
    with the header ``raftlog.watermark``, which other consumers receive too. A second stage that forwards to
    the same topic stops the reader with StateMismatch. The later stage drains when the first has drained. If
    the first has only run with ``until="end"``, the drain waits ten seconds for it to start again. To rewind,
    rewind the first stage, and give the later ones new groups and topics. If you rewind only a later stage
    after a drain, start the previous one again too, so that it repeats its watermarks.

    Args:
        lateness: How far a record may lag behind the newest one of its partition, such as "10s", before the
            watermark passes it. Late records go to the topic ``<group>.late``. With "upstream", the
            watermarks come from a stage that was built by hand, and that sets ``forward``.
        timestamp: The name of the field with a record's time, which is a number of milliseconds since the
            epoch or an ISO 8601 string with a time zone. It may also be a function that takes a record and
            returns milliseconds. By default, the time is ``record.timestamp_ms``.
        idle: After a worker has seen a partition stay without new records for this long, the partition no
            longer holds back other inputs or the next stage, and its watermark advances with the clock. For
            a tumbling window, it stops at the end of the newest record's window, unless a stage with state
            precedes the window or watermarks are forwarded. The count begins again after an outage or a
            restart.
        forward: Write the watermarks to the sink, for a next stage with ``lateness="upstream"``.
            :func:`raftlog.regroup` builds such stages for you.
        hold: Keep the forwarded watermarks this far behind, because the function writes outputs with
            timestamps that are up to this much older than the record or timer that causes them.

    Raises:
        ConfigError: An argument is invalid.
    """

    def __init__(
        self,
        lateness: Span,
        timestamp: str | Callable[[Record], int] | None = None,
        idle: Span | None = None,
        forward: bool = False,
        hold: Span = 0,
    ) -> None:
        if isinstance(timestamp, str):
            timestamp = TimeField(timestamp)
        if not (timestamp is None or callable(timestamp)):
            raise ConfigError(
                f"timestamp must be a function of a record, the name of a field or None, got {timestamp!r}"
            )
        if lateness == "upstream" and idle is not None:
            raise ConfigError('idle cannot be used with lateness="upstream": set it in the first stage')

        self.lateness_ms = None if lateness == "upstream" else span_ms(lateness, "lateness", 0)
        """The lateness in milliseconds, or None if the watermarks come from upstream."""
        self.timestamp = timestamp
        self.idle_ms = None if idle is None else span_ms(idle, "idle")
        self.forward = forward
        self.hold_ms = span_ms(hold, "hold", 0)
        if self.hold_ms and not forward:
            raise ConfigError("hold delays the forwarded watermarks, so it requires forward=True")

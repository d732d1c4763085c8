"""Windows for ``log.process``, which aggregate the records of each key by event time::

    log.process("clicks", "counts", "count",
                raftlog.windows.tumbling("1m", lambda n, record: n + 1, initial=0),
                event_time=raftlog.EventTime(lateness="10s"))

When the watermark reaches the end of a window, the window produces one JSON record with the fields ``start``,
``end`` and ``value``, and the timestamp ``end - 1``. Times are milliseconds since the epoch, and ``end`` is
exclusive. This module uses only the public state API: a key's value is the list of its open windows.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from bisect import insort
from collections.abc import Callable
from operator import itemgetter
from typing import Any, TypeAlias

import msgspec

from raftlog import serde as serdes
from raftlog.client.processing.work import Output
from raftlog.errors import ConfigError
from raftlog.record.types import Record
from raftlog.stateful import KeyState, State, check_serde, span_ms
from raftlog.util.units import Span

__all__ = ["Window", "hopping", "session", "tumbling"]

_Add: TypeAlias = Callable[[Any, Record], Any]
_Rekey: TypeAlias = Callable[[bytes, int, int], bytes | None]
_Open: TypeAlias = list[list[Any]]
"""The open windows of one key as [start, end, aggregate], sorted by their ends."""
_END = itemgetter(1)


class Window(ABC):
    """A function for ``log.process`` that brings its own state. It requires ``event_time``."""

    def __init__(self, add: _Add, initial: Any, serde: serdes.Serde[Any], key: _Rekey | None) -> None:
        for name, function in (("add", add), ("key", key or add)):
            if not callable(function):
                raise ConfigError(f"{name} must be callable, got {function!r}")
        self._add = add
        self._serde = check_serde(serde)
        self._key = key
        try:
            self._initial = None if initial is None else serde.serialize(initial)
        except (TypeError, ValueError) as error:
            raise ConfigError(f"the window's serde cannot serialize initial={initial!r}: {error}") from error
        self._is_json = serde == serdes.json

    @property
    def state(self) -> State:
        """The state that this function needs."""
        return State(self._close, serdes.json if self._is_json else serdes.Serde(self._encode, self._decode))

    @abstractmethod
    def __call__(self, record: Record, state: KeyState) -> None:
        """Add a record to its windows."""

    def _new_aggregate(self) -> Any:
        """Return a fresh copy of the initial value, because ``add`` may change it in place."""
        return None if self._initial is None else self._serde.deserialize(self._initial)

    def _encode(self, windows: _Open) -> bytes:
        encode = self._serde.serialize
        return msgspec.msgpack.encode(
            [(*at, None if each is None else encode(each)) for *at, each in windows]
        )

    def _decode(self, data: bytes) -> _Open:
        decode = self._serde.deserialize
        return [[*at, None if each is None else decode(each)] for *at, each in msgspec.msgpack.decode(data)]

    def _close(self, key: bytes, state: KeyState) -> list[Output]:
        windows: _Open = state.value
        closed = [each for each in windows if each[1] <= state.watermark_ms]
        state.value = windows[len(closed) :] or None
        if state.value is not None:
            state.timer_ms = state.value[0][1] - 1
        return [self._output(key, *each) for each in closed]

    def _output(self, key: bytes, start: int, end: int, aggregate: Any) -> Output:
        result = {"start": start, "end": end, "value": aggregate}
        try:
            value = serdes.json.serialize(result)
        except TypeError:  # for example a pydantic model, whose own serde writes JSON
            result["value"] = serdes.json.deserialize(self._serde.serialize(aggregate))
            value = serdes.json.serialize(result)
        return Output(value, key if self._key is None else self._key(key, start, end), timestamp_ms=end - 1)


class _Hopping(Window):
    def __init__(self, size_ms: int, step_ms: int, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._size_ms = size_ms
        self._step_ms = step_ms

    def __call__(self, record: Record, state: KeyState) -> None:
        windows: _Open = state.value or []
        at, size = record.timestamp_ms, self._size_ms
        start = at - at % self._step_ms
        while start + size > at:
            for window in reversed(windows):
                if window[0] == start and window[1] == start + size:
                    window[2] = self._add(window[2], record)
                    break
            else:
                insort(windows, [start, start + size, self._add(self._new_aggregate(), record)], key=_END)
            start -= self._step_ms
        state.value, state.timer_ms = windows, windows[0][1] - 1


class _Session(Window):
    def __init__(self, gap_ms: int, merge: Callable[[Any, Any], Any], *arguments: Any) -> None:
        super().__init__(*arguments)
        if not callable(merge):
            raise ConfigError(f"merge must be callable, got {merge!r}")
        self._gap_ms = gap_ms
        self._merge = merge

    def __call__(self, record: Record, state: KeyState) -> None:
        start, end = record.timestamp_ms, record.timestamp_ms + self._gap_ms
        touched: _Open = []
        others: _Open = []
        for window in state.value or ():
            (touched if window[0] < end and start < window[1] else others).append(window)
        aggregate = self._add(touched[0][2] if touched else self._new_aggregate(), record)
        for window in touched[1:]:
            aggregate = self._merge(aggregate, window[2])
        if touched:
            start, end = min(start, touched[0][0]), max(end, touched[-1][1])
        insort(others, [start, end, aggregate], key=_END)
        state.value, state.timer_ms = others, others[0][1] - 1


def tumbling(
    size: Span, add: _Add, initial: Any, *, serde: serdes.Serde[Any] = serdes.json, key: _Rekey | None = None
) -> Window:
    """Return windows of a fixed size that do not overlap. They are aligned to the epoch.

    Args:
        size: The length of a window, such as "1m".
        add: Called with the aggregate and a record, and returns the new aggregate.
        initial: The aggregate of an empty window.
        serde: Stores the aggregate while the window is open.
        key: Called with the key, the start and the end of a closed window, and returns the key of its output.

    Raises:
        ConfigError: An argument is invalid.
    """
    return _Hopping(span_ms(size, "size"), span_ms(size, "size"), add, initial, serde, key)


def hopping(
    size: Span,
    step: Span,
    add: _Add,
    initial: Any,
    *,
    serde: serdes.Serde[Any] = serdes.json,
    key: _Rekey | None = None,
) -> Window:
    """Return windows of a fixed size, one of which starts every ``step``. See :func:`tumbling`."""
    size_ms, step_ms = span_ms(size, "size"), span_ms(step, "step")
    if step_ms > size_ms:
        raise ConfigError(f"step must be at most size={size!r}, or records would be dropped, got {step!r}")
    return _Hopping(size_ms, step_ms, add, initial, serde, key)


def session(
    gap: Span,
    add: _Add,
    initial: Any,
    merge: Callable[[Any, Any], Any],
    *,
    serde: serdes.Serde[Any] = serdes.json,
    key: _Rekey | None = None,
) -> Window:
    """Return windows that end ``gap`` after the last of their records. See :func:`tumbling`.

    A record that arrives out of order can connect two sessions. ``merge`` is then called with the earlier and
    the later aggregate, and returns their combination.
    """
    return _Session(span_ms(gap, "gap"), merge, add, initial, serde, key)

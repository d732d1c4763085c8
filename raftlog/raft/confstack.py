"""Tracks the configurations in a log. Each takes effect when its entry is appended, and is undone if that
entry is truncated.

::

    (0, initial)   (120, joint)   (131, final)        ← 131 is in effect although it is not committed
                        commit ──▶                      truncation at 131 restores the joint one

A server uses the latest configuration in its log, committed or not (thesis section 4.1). Configurations older
than the latest committed one cannot take effect again, and are dropped.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

import msgspec

from raftlog.raft.types import ConfState, Entry
from raftlog.record.frame import Buffer, FrameKind
from raftlog.util.ensure import ensure

_decoder = msgspec.msgpack.Decoder(ConfState)


def encode_conf(conf: ConfState) -> bytes:
    """Encode the payload of a CONF entry."""
    return msgspec.msgpack.encode(conf)


def decode_conf(payload: Buffer) -> ConfState:
    """Decode the payload of a CONF entry."""
    return _decoder.decode(payload)


class _LoggedConf(NamedTuple):
    """A configuration, and the index of the entry that holds it."""

    start: int
    conf: ConfState


class ConfStack:
    """The configurations of one log, oldest first. ``current`` is the one in effect."""

    __slots__ = ("_stack", "current")

    def __init__(self, confs: Iterable[tuple[int, ConfState]]) -> None:
        self._stack = [_LoggedConf(index, conf) for index, conf in confs]
        ensure(self._stack, "a replica needs an initial configuration")
        indexes = [index for index, _ in self._stack]
        ensure(indexes == sorted(set(indexes)), indexes)
        self.current: ConfState = self._stack[-1].conf

    @property
    def current_index(self) -> int:
        """The index of the entry that holds the current configuration."""
        return self._stack[-1].start

    def push(self, entry: Entry) -> None:
        """Make the configuration in a newly appended CONF entry the current one."""
        ensure(entry.kind == FrameKind.CONF, entry.kind)
        ensure(entry.index > self.current_index, entry.index, self.current_index)
        self.current = decode_conf(entry.payload)
        self._stack.append(_LoggedConf(entry.index, self.current))

    def truncate(self, index: int) -> bool:
        """Drop the configurations at ``index`` and above, after the log was truncated there.

        Returns True if the current configuration changed.
        """
        before = len(self._stack)
        while self._stack[-1].start >= index:
            self._stack.pop()
        self.current = self._stack[-1].conf
        return len(self._stack) != before

    def at(self, index: int) -> ConfState:
        """Return the configuration that was in effect at ``index``, for a snapshot at that index.

        ``index`` must not be below the index of the oldest configuration that is kept.
        """
        for start, conf in reversed(self._stack):
            if start <= index:
                return conf
        raise AssertionError(
            f"no configuration known at {index}: the oldest Raft configuration that is still kept begins "
            f"at log index {self._stack[0].start}"
        )

    def possible(self, commit: int) -> Iterator[ConfState]:
        """Yield the configurations that may still end up in effect, newest first.

        These are the configuration at ``commit`` and all later ones, which may yet be truncated.
        """
        at = len(self._stack) - 1
        while self._stack[at].start > commit:
            yield self._stack[at].conf
            at -= 1
        yield self._stack[at].conf

    def forget_below(self, index: int) -> None:
        """Drop all configurations older than the one in effect at ``index``, which must be applied."""
        while len(self._stack) > 1 and self._stack[1].start <= index:
            del self._stack[0]

    def restore(self, index: int, conf: ConfState) -> None:
        """Reset the stack to ``conf``, after a snapshot at ``index`` has replaced the log."""
        self._stack = [_LoggedConf(index, conf)]
        self.current = conf

    def __iter__(self) -> Iterator[tuple[int, ConfState]]:
        return iter(self._stack)

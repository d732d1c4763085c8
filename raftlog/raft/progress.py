"""A leader's view of one follower: how far its log agrees, and how much may be sent to it.

::

    ┌───────┐  accepted   ┌───────────┐
    │ PROBE ├────────────▶│ REPLICATE │      PROBE      one message at a time: where do the logs agree?
    │       │◀────────────┤           │      REPLICATE  stream: `next` runs ahead of `match`, in a window
    └─┬───▲─┘  rejected,  └─────┬─────┘      SNAPSHOT   the entries needed are gone; nothing is sent meanwhile
      │   │    connection lost  │
      ▼   │                     ▼            always: match < next; entries in (match, next) are in flight
    ┌─────┴────────────────────────┐                 match never goes back while the follower keeps its disk
    │           SNAPSHOT           │
    └──────────────────────────────┘

Names and transitions are those of etcd's tracker.
"""

from collections import deque
from enum import Enum
from typing import Final

from raftlog.util.ensure import ensure


class ProgressState(Enum):
    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


PROBE: Final = ProgressState.PROBE
REPLICATE: Final = ProgressState.REPLICATE
SNAPSHOT: Final = ProgressState.SNAPSHOT
_LONG_AGO_MS: Final = -(2**62)


class Progress:
    """A leader's view of one follower. Only the core may change it."""

    __slots__ = (
        "_inflight",
        "acknowledged_ms",
        "commit_sent",
        "connected",
        "heard_ms",
        "id",
        "inflight_bytes",
        "last_heartbeat_ms",
        "last_index_at_last_heartbeat",
        "loading",
        "match",
        "match_at_last_heartbeat",
        "next",
        "next_entry_bytes",
        "paused",
        "probe_pending",
        "read_round",
        "state",
        "unanswered_heartbeat_ms",
    )

    def __init__(self, replica: int, next_index: int, now_ms: int) -> None:
        self.id = replica
        self.match = 0
        self.next = next_index
        self.state = ProgressState.PROBE
        self.paused = False
        """In the PROBE state: True while a probe has been sent and not answered."""
        self.probe_pending = False
        """In the PROBE state: True if the follower answered a heartbeat while the last probe was still
        unanswered. That probe's entries may still be in flight, so the next probe carries none.
        """
        self.commit_sent = 0
        """The commit index that was last sent to the follower."""
        self.heard_ms = now_ms
        """The time of the follower's last response (for CheckQuorum)."""
        self.acknowledged_ms = _LONG_AGO_MS
        """When the follower last acknowledged new entries."""
        self.unanswered_heartbeat_ms = 0
        """When the heartbeat that the follower has not answered yet was sent, or 0 if there is none."""
        self.last_heartbeat_ms = now_ms
        """When the last heartbeat was sent."""
        self.connected = True
        self.loading = False
        """True while the host is loading entries from storage for this follower (LoadRequest)."""
        self.next_entry_bytes = 0
        """The size of the next entry, if it was loaded but did not fit into the in-flight window. The entry
        is not loaded again until there is room for it.
        """
        self.read_round = 0
        """The last ReadIndex heartbeat round that the follower has confirmed."""
        self.inflight_bytes = 0
        self._inflight: deque[tuple[int, int]] = deque()
        self.match_at_last_heartbeat = -1
        self.last_index_at_last_heartbeat = -1
        """The last log index that the follower reported in its previous heartbeat response.

        ``match_at_last_heartbeat`` is the value of ``match`` at that time. If both are unchanged at the next
        response, an AppendRequest may have been lost.
        """

    @property
    def inflight_messages(self) -> int:
        """The number of messages with entries that the follower has not acknowledged."""
        return len(self._inflight)

    def become_probe(self) -> None:
        """Forget what is in flight, and probe again from the first index that is not known to match."""
        self._reset(ProgressState.PROBE)
        self.next = self.match + 1

    def become_replicate(self) -> None:
        """Enter the REPLICATE state: the logs match up to ``match``, so stream the entries after it."""
        self._reset(ProgressState.REPLICATE)
        self.next = self.match + 1

    def become_snapshot(self) -> None:
        """Enter the SNAPSHOT state: send no entries until the follower has acknowledged a snapshot."""
        self._reset(ProgressState.SNAPSHOT)

    def _reset(self, state: ProgressState) -> None:
        self.state = state
        self.paused = self.probe_pending = False
        self.loading = False
        self.next_entry_bytes = 0
        self.inflight_bytes = 0
        self._inflight.clear()
        self.match_at_last_heartbeat = self.last_index_at_last_heartbeat = -1
        self.commit_sent = min(self.commit_sent, self.match)

    def window_bytes(self, messages_max: int, bytes_max: int) -> int:
        """Return how many more bytes may be sent, or 0 if the in-flight window is full."""
        if len(self._inflight) >= messages_max or self.inflight_bytes >= bytes_max:
            return 0
        return bytes_max - self.inflight_bytes

    def fits(self, size: int, window: int) -> bool:
        """Return whether a message of ``size`` bytes may be sent when ``window`` bytes are left.

        A message of any size may be sent if nothing is in flight.
        """
        return size <= window or not self._inflight

    def sent(self, last_index: int, size: int) -> None:
        """Record that ``size`` bytes of entries up to ``last_index`` were sent in the REPLICATE state."""
        if last_index < self.next:
            raise AssertionError(last_index, self.next)
        self._inflight.append((last_index, size))
        self.inflight_bytes += size
        self.next_entry_bytes = 0
        self.next = last_index + 1

    def acknowledged(self, index: int) -> bool:
        """Record that the follower's log is durable and matches up to ``index``. Returns True if ``match``
        advanced.
        """
        inflight = self._inflight
        while inflight and inflight[0][0] <= index:
            self.inflight_bytes -= inflight.popleft()[1]
        if index <= self.match:
            return False
        self.match = index
        if self.next <= index:
            self.next = index + 1
        return True

    def rejected(self, index: int, match_hint: int) -> bool:
        """Record that the follower rejected the append whose ``prev_index`` was ``index``.

        ``match_hint`` is the highest index at which the logs can still match. Returns False, and changes
        nothing, if the rejection is stale because the message was sent before the last state transition.
        """
        if self.state is ProgressState.REPLICATE:
            stale = index <= self.match  # The follower has acknowledged this index since.
        elif self.state is ProgressState.PROBE:
            stale = index != self.next - 1  # Any other index is not a response to the current probe.
        else:
            stale = True
        if stale:
            return False
        self._reset(ProgressState.PROBE)
        self.next = max(self.match + 1, min(index, match_hint + 1))
        return True

    def check(self) -> None:
        """Assert the invariants of the follower's progress."""
        ensure(0 <= self.match < self.next, self)
        ensure(self.inflight_bytes == sum(size for _, size in self._inflight), self)
        if self.state is not ProgressState.REPLICATE:
            ensure(not self._inflight, self)
        previous = self.match
        for last, _ in self._inflight:
            ensure(previous < last < self.next, self)
            previous = last

    def __repr__(self) -> str:
        return (
            f"Progress({self.id}, {self.state.value}, match={self.match}, next={self.next}, "
            f"inflight={len(self._inflight)}/{self.inflight_bytes}B{', paused' if self.paused else ''})"
        )

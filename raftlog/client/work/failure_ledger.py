"""Lists the records on which a loop of a deployed program fails, so that a deploy can tell old failures from
new ones (``deployment/old_failures.py``).
"""

import threading
import zlib
from collections.abc import Callable, Iterable
from typing import Final

from raftlog.client.work.protocol import FAILED_CALLS_MAX, FailedCall

_GRACE_S: Final = 120.0
"""A record stays listed for this long after its retry was due. Another worker may have finished it."""


class FailureLedger:
    """The recently failed calls of one loop, and its first dead letters. Thread-safe."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._failing: dict[int, tuple[FailedCall, float]] = {}
        """The latest failure of each record, with the time at which it expires. The newest comes last."""
        self._dead: dict[int, FailedCall] = {}

    def note(self, call_id: object, kind: str, *, is_dead: bool, delay_s: float = 0.0) -> None:
        """Note a failed call.

        Args:
            call_id: identifies the record. Its ``repr`` must be the same in every process.
            kind: see :attr:`FailedCall.kind`.
            delay_s: the time until the call is repeated.
        """
        self.add([FailedCall(zlib.crc32(repr(call_id).encode()), kind, is_dead)], delay_s)

    def add(self, calls: Iterable[FailedCall], delay_s: float = 0.0) -> None:
        """Note failed calls, such as those that another ledger has listed."""
        with self._lock:
            for call in calls:
                self._failing.pop(call.record, None)
                if not call.is_dead:
                    self._failing[call.record] = call, self._clock() + delay_s + _GRACE_S
                elif len(self._dead) < FAILED_CALLS_MAX:
                    self._dead[call.record] = call
                if len(self._failing) > FAILED_CALLS_MAX:
                    del self._failing[next(iter(self._failing))]

    def calls(self, *, has_succeeded: bool) -> tuple[FailedCall, ...]:
        """Return the failed calls. Dead letters matter to a deploy only until a record has succeeded."""
        with self._lock:
            now = self._clock()
            failing = [call for call, expires_at in self._failing.values() if now < expires_at]
            return (*failing, *(() if has_succeeded else self._dead.values()))

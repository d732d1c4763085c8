"""The service that the functions of ``log.process`` call in a simulation, with its outages and hung calls."""

import asyncio
import math
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final, Literal

from raftlog.client.work.work import Output
from raftlog.record.types import Record

TIME_LIMIT_S: Final = 1.0
HANGS_EVERY: Final = 31
"""If a record's number is a multiple of this, the first call for the record hangs."""


@dataclass(frozen=True)
class Trouble:
    """Describes how the service fails in one run. Runs with such failures use the default failure policy of
    ``log.process``.
    """

    outage_s: float = 5.0
    begins_at_record: int = 30
    """The outage begins when the function is first called for a record with at least this number."""
    kind: Literal["raises", "returns an exception", "rejected output"] = "raises"
    hangs: bool = False
    """Whether some calls hang. Stateful functions never hang, because that would block the simulation's event
    loop.
    """


class FailingService:
    """Decides which calls fail.

    Args:
        trouble: what goes wrong, or None if nothing does.
        counts: receives the number of failures of each kind.
    """

    def __init__(self, trouble: Trouble | None, counts: Counter[str]) -> None:
        self._trouble = trouble
        self._counts = counts
        self._down_until: float | None = None
        self._hung: set[int] = set()

    def failure(self, records: Iterable[Record]) -> Any:
        """Return None if the service is up. During an outage, fail as ``trouble.kind`` specifies: raise an
        exception, return one, or return an output for a partition that does not exist.
        """
        trouble, now = self._trouble, asyncio.get_running_loop().time()
        numbers = [int(each.value) for each in records]
        if trouble is not None and self._down_until is None and max(numbers) >= trouble.begins_at_record:
            self._down_until = now + trouble.outage_s
        if trouble is None or now >= (self._down_until or -math.inf):
            return None
        self._counts["calls of log.process in an outage"] += 1
        if trouble.kind == "raises":
            raise ConnectionError("the service is down")
        if trouble.kind == "returns an exception":
            return RuntimeError("the service is down")
        return Output(b"", partition=99)

    async def perhaps_hang(self, records: Iterable[Record]) -> None:
        """Never return if this is the first call for one of the records that hang."""
        numbers = {int(each.value) for each in records if int(each.value) % HANGS_EVERY == 0}
        if self._trouble is not None and self._trouble.hangs and numbers - self._hung:
            self._hung |= numbers
            self._counts["hung calls of log.process"] += 1
            await asyncio.Future()

"""Performs each kind of bounded read, and checks their common rule.

A bounded read must return every record that was committed before it began, or raise an error. A group's
member may leave partitions to other members that are alive.
"""

from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from functools import partial
from typing import Any, Final

import raftlog
from raftlog import aio
from raftlog.api.extension import cluster_of
from raftlog.client.consumer import read_ends
from raftlog.client.consumer.offsets import LOOKUP_TIMEOUT_S, OffsetFinder
from raftlog.data.spans import resolve
from raftlog.errors import RaftlogError
from raftlog.record.types import Record, RecordMetadata
from simulator.checks.observed_state import Violation

KINDS: Final = ("consumer", "group", "table", "catch_up", "dataset", "processor", "queue", "stateful")
GROUP_KINDS: Final = ("group", "processor", "stateful")
"""The kinds whose readers share the partitions with other members."""
_MEMBER: Final[dict[str, Any]] = {"session_timeout_ms": 8_000}


class BoundedReader:
    """Reads one topic in one simulated process. Each record must have a key of its own.

    Args:
        log: the Log of that process.
        topic: the topic's name, with which the names of the reader's groups begin.
        committed: the place of each key whose commit was acknowledged. The writers add to it.
        counts: the event counters for the report.
    """

    def __init__(
        self,
        log: aio.Log,
        topic: str,
        committed: dict[bytes, RecordMetadata],
        counts: Counter[str],
    ) -> None:
        self._log = log
        self._topic = topic
        self._committed = committed
        self._counts = counts
        self._table: aio.Table | None = None
        self._idle_timeout: float | None = None
        self._seen_by_group: defaultdict[str, set[bytes | None]] = defaultdict(set)
        """The keys that each group has received in this and earlier reads."""
        self._reads: dict[str, Callable[[], Awaitable[Collection[bytes | None]]]] = {
            "consumer": self._consume,
            "group": self._consume_in_group,
            "table": self._load_table,
            "catch_up": self._catch_up,
            "dataset": self._plan_dataset,
            "processor": partial(self._process, "processor"),
            "queue": partial(self._process, "queue", order="none"),
            "stateful": partial(self._process, "stateful", state=raftlog.State()),
        }

    async def check(
        self, kind: str, idle_timeout: float | None = None, left_to_others: Collection[int] = ()
    ) -> None:
        """Perform one read of a kind in ``KINDS``.

        Args:
            idle_timeout: The argument for a consumer's ``records``.
            left_to_others: The partitions that live members have owned. The caller keeps adding to it.

        Raises:
            Violation: the read lacks a committed record.
            RaftlogError: the read has failed.
        """
        if kind == "catch_up" and self._table is None:  # The first load must not excuse the catch-up.
            self._table = await self._log.table(self._topic).__aenter__()
        due = dict(self._committed)
        self._idle_timeout = idle_timeout
        seen = await self._reads[kind]()
        for key, at in due.items():
            if key not in seen and at.partition not in left_to_others:
                raise Violation(
                    f"bounded read: a {kind} lacks {key!r} at {at.topic}[{at.partition}]@{at.offset}, which "
                    "was committed before it began"
                )
        self._counts["bounded reads that were complete"] += 1

    async def follow(self, log: aio.Log, kind: str) -> None:
        """Be another member of the group of a kind in ``GROUP_KINDS``, in another process and for ever."""
        seen, group = self._seen_by_group[kind], f"{self._topic}-{kind}"
        while True:
            with suppress(RaftlogError):
                if kind == "group":
                    async with log.consumer(
                        self._topic, group=group, auto_commit=True, **_MEMBER
                    ) as consumer:
                        async for record in consumer:
                            seen.add(record.key)
                else:
                    settings = {"state": raftlog.State()} if kind == "stateful" else {}
                    await self._run_processor(log, kind, {"consumer": _MEMBER, **settings})

    async def _consume(self) -> set[bytes | None]:
        async with self._log.consumer(self._topic) as consumer:
            return {record.key async for record in consumer.records("end", self._idle_timeout)}

    async def _consume_in_group(self) -> set[bytes | None]:
        seen = self._seen_by_group["group"]
        async with self._log.consumer(self._topic, group=f"{self._topic}-group") as consumer:
            async for record in consumer.records("end", self._idle_timeout):
                seen.add(record.key)
            await consumer.commit()
        return seen

    async def _load_table(self) -> set[bytes | None]:
        async with self._log.table(self._topic) as table:
            return set(table)

    async def _catch_up(self) -> set[bytes | None]:
        assert self._table is not None
        await self._table.catch_up()
        return set(self._table)

    async def _plan_dataset(self) -> set[bytes | None]:
        """Find the offsets that ``read_topic`` would read. The simulator cannot run its tasks."""
        cluster = cluster_of(self._log)
        views = (await cluster.topic(self._topic, timeout=LOOKUP_TIMEOUT_S)).partitions
        ends = read_ends.ReadEnds(cluster)
        spans = await resolve(OffsetFinder(cluster), views, "earliest", "latest", {}, ends)
        return {key for key, at in self._committed.items() if at.offset < spans[at.partition].end}

    async def _process(self, kind: str, **settings: Any) -> set[bytes | None]:
        await self._run_processor(self._log, kind, {"until": "end", **settings})
        return self._seen_by_group[kind]

    async def _run_processor(self, log: aio.Log, kind: str, settings: dict[str, Any]) -> None:
        seen = self._seen_by_group[kind]

        def note(record: Record[bytes], *_state: object) -> None:
            seen.add(record.key)

        group = f"{self._topic}-{kind}"
        async with log.process(self._topic, None, group, note, **settings) as work:
            await work.wait()

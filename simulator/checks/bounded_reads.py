"""Performs each kind of bounded read, and checks their common rule.

A bounded read must return every record that was committed before it began, except those whose offsets a
warning of that read names. A group's member may also leave partitions to other members that are alive.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final
from unittest.mock import patch

import raftlog
from raftlog import aio
from raftlog.api.extension import cluster_of
from raftlog.client.consumer import bounded_read, read_ends
from raftlog.client.consumer.offsets import LOOKUP_TIMEOUT_S, OffsetFinder
from raftlog.data.spans import resolve
from raftlog.errors import RaftlogError
from raftlog.record.types import Record, RecordMetadata
from simulator.checks.observed_state import Violation
from simulator.environment.loop import current_node

KINDS: Final = ("consumer", "group", "table", "catch_up", "dataset", "processor", "queue", "stateful")
GROUP_KINDS: Final = ("group", "processor", "stateful")
"""The kinds whose readers share the partitions with other members."""
_MEMBER: Final[dict[str, Any]] = {"session_timeout_ms": 8_000}
_HELD_BACK: Final = re.compile(r"(\d+) to (\d+) of \S+\[(\d+)\]")


class Warnings:
    """Stands in for the logger of bounded reads, because the simulator turns logging off."""

    def __init__(self) -> None:
        self.by_node: defaultdict[str, list[str]] = defaultdict(list)

    def warning(self, message: str, *arguments: object) -> None:
        """Keep a warning of the process that is running."""
        node = current_node.get()
        assert node is not None, "only simulated processes read"
        self.by_node[node.name].append(message % arguments)


@contextmanager
def recorded_warnings() -> Iterator[Warnings]:
    """Collect the warnings of all bounded reads within the block."""
    with patch.object(read_ends, "log", Warnings()) as warnings, patch.object(bounded_read, "log", warnings):
        yield warnings


class BoundedReader:
    """Reads one topic in one simulated process. Each record must have a key of its own.

    Args:
        log: the Log of that process.
        topic: the topic's name, with which the names of the reader's groups begin.
        committed: the place of each key whose commit was acknowledged. The writers add to it.
        warnings: the warnings of that process.
        counts: the event counters for the report.
    """

    def __init__(
        self,
        log: aio.Log,
        topic: str,
        committed: dict[bytes, RecordMetadata],
        warnings: list[str],
        counts: Counter[str],
    ) -> None:
        self._log = log
        self._topic = topic
        self._committed = committed
        self._warnings = warnings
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
    ) -> list[bytes]:
        """Perform one read of a kind in ``KINDS``, and return the committed keys that it has warned about.

        Args:
            idle_timeout: The argument for a consumer's ``records``.
            left_to_others: The partitions that live members have owned. The caller keeps adding to it.

        Raises:
            Violation: the read lacks a committed record, and has not warned about it.
            RaftlogError: the read has failed.
        """
        if kind == "catch_up" and self._table is None:  # The first load must not excuse the catch-up.
            self._table = await self._log.table(self._topic).__aenter__()
        due = dict(self._committed)
        self._warnings.clear()
        self._idle_timeout = idle_timeout
        seen = await self._reads[kind]()
        named = [tuple(map(int, each)) for text in self._warnings for each in _HELD_BACK.findall(text)]
        missing = [key for key in due if key not in seen and due[key].partition not in left_to_others]
        incomplete = " ".join(text for text in self._warnings if "is incomplete" in text)
        for key in missing:
            at = due[key]
            if f"{at.topic}[{at.partition}]" in incomplete or "any partition" in incomplete:
                continue
            if not any(index == at.partition and first <= at.offset <= last for first, last, index in named):
                raise Violation(
                    f"bounded read: a {kind} lacks {key!r} at {at.topic}[{at.partition}]@{at.offset}, which "
                    f"was committed before it began, and its warnings are {self._warnings}"
                )
        self._counts[f"bounded reads that {'warned' if named or incomplete else 'were complete'}"] += 1
        return missing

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

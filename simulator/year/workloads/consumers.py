"""Consumer groups: one that always runs and commits automatically, a weekly one and a monthly one."""

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Final

from raftlog import aio
from raftlog.client.admin.health import Problem
from simulator.checks.observed_state import Violation
from simulator.year.site import OPERATOR
from simulator.year.workloads.workload import Workload

_TOPIC: Final = "events"
_FOLLOWER: Final = "follower"
_OUTAGE_PATIENCE_S: Final = 10.0


@dataclass
class _PeriodicGroup:
    name: str
    period_days: int
    last_day: int | None = None
    unread: list[bytes] = field(default_factory=list)


class Consumers(Workload):
    """The topic's records leave the disks after two days, so the periodic groups read from the archive."""

    name = "consumers"

    def set_up(self, stack: ExitStack) -> None:
        self.site.create_topic(_TOPIC, 2, local_retention_ms="2d")
        self.site.add_program(_FOLLOWER, self._follow)
        self._followed = self.site.add_results(_FOLLOWER, _FOLLOWER, semantics="at-least-once")
        self._periodic = [_PeriodicGroup("weekly", 7), _PeriodicGroup("monthly", 30)]
        self._fed_day = 0

    async def _follow(self, log: aio.Log) -> None:
        async with log.consumer(_TOPIC, group=_FOLLOWER, auto_commit=True) as consumer:
            async for record in consumer:
                self._followed.arrive(record.value)

    async def feed(self) -> None:
        self._fed_day = self.site.day
        for value in self.new_values(4):
            self._followed.expect(value)
            for group in self._periodic:
                group.unread.append(value)
            await self.producer.send(_TOPIC, value, key=value)
        await self.producer.flush()

    def unfinished(self) -> Iterator[str]:
        """Require that the follower commits its last records, although no further one arrives."""
        site = self.site
        if site.day > self._fed_day and not site.is_disturbed:
            group = site.run(OPERATOR, site.connect(OPERATOR).describe_group(_FOLLOWER))
            if group.lag:
                yield f"{_FOLLOWER} has not committed its last {group.lag} records"

    def visit(self) -> None:
        for group in self._periodic:
            if group.last_day is None or self.site.day >= group.last_day + group.period_days:
                values = self.site.run(group.name, self._try_to_read(group.name))
                self.site.kill(group.name)
                if values is None:
                    self.site.counts["runs postponed by the archive"] += 1
                    continue
                if sorted(values) != group.unread:
                    raise Violation(
                        f"wrong result: the {group.name} group read {len(values)} records, but "
                        f"{len(group.unread)} have arrived since its run on day {group.last_day}"
                    )
                group.last_day, group.unread = self.site.day, []
                self.site.counts[f"{group.name} runs"] += 1

    async def _try_to_read(self, group: str) -> list[bytes] | None:
        """Read the new records, or return None if the read times out while the archive is down."""
        if not self.site.cluster.store.is_away:
            return await self._read(group)
        try:
            return await asyncio.wait_for(self._read(group), _OUTAGE_PATIENCE_S)
        except TimeoutError:
            return None

    async def _read(self, group: str) -> list[bytes]:
        async with self.site.connect(group) as log, log.consumer(_TOPIC, group=group) as consumer:
            values = [record.value or b"" async for record in consumer.records(until="end")]
            await consumer.commit()
        return values

    def explains(self, problem: Problem) -> bool:
        # ``health`` cannot know a group's period, and reports each that leaves records unread for a day.
        waiting = (f"group {each.name} " for each in self._periodic if each.unread)
        return problem.kind == "stalled" and problem.what.startswith(tuple(waiting))

"""The base class of the year's workloads."""

import asyncio
import itertools
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Iterable
from contextlib import ExitStack
from functools import cached_property
from typing import Any, ClassVar, Final

from raftlog import aio
from raftlog.client.admin.health import Problem
from raftlog.config import Semantics
from raftlog.model.pipeline_layout import pipeline_of, pipeline_of_stage
from raftlog.processing.regrouping import Source
from simulator.year.incidents import Incident
from simulator.year.results import Results
from simulator.year.site import OPERATOR, OUTPUTS, Site

CONSUMER: Final = {"fetch_wait_ms": 5_000}
"""Idle fetches would otherwise be a quarter of all requests."""


class Workload(ABC):
    """Some clients, their topics, and the results that they must produce. Workloads do not depend on each
    other, so each can also run alone.

    Attributes:
        writer: the process in which :meth:`feed` runs. It lives for the whole year.
    """

    name: ClassVar[str]

    def __init__(self, site: Site) -> None:
        self.site = site
        self.writer = f"writer of {self.name}"
        self._numbers = itertools.count()
        self._with_idle_time: set[str] = set()
        """The processors whose watermarks follow the clock while their inputs are idle."""

    @abstractmethod
    def set_up(self, stack: ExitStack) -> None:
        """Create the topics, and add the programs and their results. ``stack`` closes when the year ends."""

    @abstractmethod
    async def feed(self) -> None:
        """Write the input of a busy day, and say which results it must produce. An incident may strike."""

    def visit(self) -> None:  # noqa: B027 - this method is optional
        """Run periodic jobs and further checks. This is called in every visit, once the results are there."""

    def unfinished(self) -> Iterable[str]:
        """Describe what the visit must still wait for, apart from results."""
        return ()

    def unread_input(self) -> Iterable[str]:
        """Describe the input that running processors with ``idle=`` have not committed yet."""
        site, running = self.site, self._with_idle_time - self.site.away
        if not running:
            return
        log = site.connect(OPERATOR)
        for group in site.run(OPERATOR, log.groups()):
            if (pipeline_of_stage(group) or group) in running:
                for each in site.run(OPERATOR, log.describe_group(group)).offsets:
                    if each.lag and pipeline_of(each.topic) is None:
                        yield f"{group} has not read {each.lag} records of {each.topic}"

    def incidents(self) -> Iterable[Incident]:
        """Return the incidents that concern only this workload."""
        return ()

    def problems(self) -> Iterable[Problem]:
        """Return the problems that ``health`` could find only through Ray."""
        return ()

    def explains(self, problem: Problem) -> bool:
        """Return whether ``health`` is right to report a problem, although no incident has caused it."""
        return False

    # -- for subclasses --------------------------------------------------------------------------------------

    @property
    def log(self) -> aio.Log:
        """The writer's Log."""
        return self.site.connect(self.writer)

    @cached_property
    def producer(self) -> aio.Producer:
        """The writer's producer, which stays open for the whole year. Use it only in :meth:`feed`."""
        return self.log.producer()

    def new_values(self, count: int) -> list[bytes]:
        """Return values that this workload has not used yet. All have the same length."""
        return [b"%03d.%05d" % (self.site.day, next(self._numbers)) for _ in range(count)]

    def add_outputs(
        self,
        name: str,
        *needs: str,
        semantics: Semantics = "exactly-once",
        decode: Callable[[bytes], Hashable] = bytes,
    ) -> Results:
        """Return the results that must appear in the topic ``OUTPUTS``, with the key ``name``.

        All workloads share that topic, because each further partition makes every visit slower.

        Args:
            name: the key of the records.
            needs: the programs that produce the results.
            semantics: what these programs guarantee.
            decode: converts a record's value to the result.
        """
        results = self.site.add_results(name, *needs, semantics=semantics)
        self.site.audit(OUTPUTS, name.encode(), lambda value: results.arrive(decode(value)))
        return results

    def add_processor(
        self,
        name: str,
        source: Source,
        function: Callable[..., Any],
        sink: str = OUTPUTS,
        **settings: Any,
    ) -> None:
        """Add a program that runs ``log.process``. Its group has the same name."""
        if "order" not in settings:  # With an order, the processor reads a queue and has no consumer.
            settings["consumer"] = CONSUMER
        if "event_time" in settings and settings["event_time"].idle_ms is not None:
            self._with_idle_time.add(name)

        async def main(log: aio.Log) -> None:
            await log.process(source, sink, name, function, **settings).wait()

        self.site.add_program(name, main)

    def add_edited_processor(
        self, name: str, start: Callable[[aio.Log], aio.Processing]
    ) -> Callable[[], None]:
        """Add a program that runs the pipeline which ``start`` returns. Its group has the same name.

        Return a function that replaces the running version, by stopping it and calling ``start`` again.
        """
        edited = asyncio.Event()

        async def stop_when_edited(work: aio.Processing) -> None:
            await edited.wait()
            work.request_stop()

        async def main(log: aio.Log) -> None:
            nonlocal edited
            while True:
                edited, work = asyncio.Event(), start(log)
                edit = asyncio.create_task(stop_when_edited(work))
                try:
                    await work.wait()
                finally:
                    edit.cancel()

        self._with_idle_time.add(name)
        self.site.add_program(name, main)
        return lambda: edited.set()

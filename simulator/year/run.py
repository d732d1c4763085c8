"""Performs a simulated year, visit by visit."""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, nullcontext
from typing import Final
from unittest.mock import patch

from raftlog.errors import RequestTimeout
from raftlog.queues import aio_work
from simulator.year.calendar import Visit, draw_visits
from simulator.year.census import Size, take_census
from simulator.year.growth import check_growth
from simulator.year.health import find_problems
from simulator.year.incidents import INCIDENTS, Incident
from simulator.year.limits import small_limits
from simulator.year.profile import YearProfile
from simulator.year.site import WARM_UP_DAYS, Site
from simulator.year.workloads.catalogue import WORKLOADS

AWAKE_S_MIN: Final = 2.0
"""Every visit lasts at least this long, so that the brokers can finish their periodic work."""
_WAKE_S: Final = 0.5
_STRIKE_S_MAX: Final = 0.15
"""A brief incident strikes within this time after the input, while transactions are in flight."""
_BRIEF_S: Final = (0.5, 5.0)
_HEALTH_INTERVAL_S: Final = 2.0


class Year:
    """One simulated year.

    Args:
        seed: everything random derives from it.
        profile: the settings of the run.
        on_month: called after each month, to show progress.

    Attributes:
        incidents: how often each kind of incident has happened.
        censuses: the sizes at the end of each month, by day.
    """

    def __init__(self, seed: int, profile: YearProfile, on_month: Callable[[Year], None]) -> None:
        self.site = Site(seed, has_few_workloads=bool(profile.workloads))
        self.incidents: Counter[str] = Counter()
        self.censuses: dict[int, Counter[Size]] = {}
        self._seed = seed
        self._profile = profile
        self._on_month = on_month
        self._workloads = [WORKLOADS[name](self.site) for name in profile.workloads or WORKLOADS]
        self._lasting: Incident | None = None
        self._repair: Iterator[None] = iter(())
        """The rest of the incident that is lasting for days."""

    @property
    def counts(self) -> Counter[str]:
        """The event counters for the report."""
        return self.site.counts + Counter(
            {f"results of {each.name}": len(each) for each in self.site.results}
        )

    def run(self) -> None:
        """Run all visits, and check that every size has levelled off.

        Raises:
            Violation: a check has failed.
            SimulationError: the cluster made no progress.
        """
        site = self.site
        with ExitStack() as stack:
            # A queue worker would otherwise take over the signal handlers of the simulator's own process.
            stack.enter_context(patch.object(aio_work, "stopped_by_signals", nullcontext))
            stack.enter_context(small_limits(self._profile.workloads))
            site.bootstrap()
            for workload in self._workloads:
                workload.set_up(stack)
            for name in site.programs:
                site.start(name)
            site.run_for(AWAKE_S_MIN)
            for visit in draw_visits(self._seed, self._profile, self._possible_incidents()):
                self._visit(visit)
            site.wait(lambda: self._unfinished(is_final=True), "missing result")
        check_growth([sizes for day, sizes in self.censuses.items() if day >= WARM_UP_DAYS])

    def _possible_incidents(self) -> list[Incident]:
        every = [*INCIDENTS, *(each for workload in self._workloads for each in workload.incidents())]
        return [each for each in every if each.name in self._profile.incidents or not self._profile.incidents]

    def _visit(self, visit: Visit) -> None:
        site = self.site
        site.leap_to(visit.day)
        site.counts["visits"] += 1
        began_s = site.loop.time()
        if visit.begins is not None:
            # Let everything wake up first. A coordinator that has just been suspended gives all members a new
            # session, even dead ones, and a join would lose the history for the records that it still holds.
            site.is_disturbed = False
            site.wait(self._unfinished, "missing result")
            site.run_for(_WAKE_S)
            began_s = site.loop.time()
        site.is_disturbed = any((visit.brief, visit.begins, self._lasting))
        if visit.is_recovery:
            self._end_lasting_incident()
        if visit.begins is not None:
            self._lasting, self._repair = visit.begins, self._begin(visit.begins)
        if visit.is_busy:
            self._feed(visit.brief)
        site.wait(self._unfinished, "missing result")
        for workload in self._workloads:
            workload.visit()
        site.wait(self._unfinished, "missing result")
        if site.is_disturbed:
            # Idle time counts from when a record is read. If a restarted processor read today's input only
            # after the leap, its windows would stay open for hours, but the next visit lasts for seconds.
            site.wait(lambda: (text for each in self._workloads for text in each.unread_input()), "lag")
        site.run_for(max(0.0, began_s + AWAKE_S_MIN - site.loop.time()))
        site.wait(self._wrong_findings, "health", _HEALTH_INTERVAL_S)
        site.counts["seconds awake"] += round(site.loop.time() - began_s)
        if visit.has_census:
            self.censuses[visit.day] = take_census(site)
            self._on_month(self)

    def _begin(self, incident: Incident) -> Iterator[None]:
        """Cause an incident, and return the generator whose next step repairs it."""
        self.incidents[incident.name] += 1
        self.site.note(incident.name)
        steps = incident.happen(self.site)
        next(steps)
        return steps

    def _end_lasting_incident(self) -> None:
        assert self._lasting is not None
        self.site.note(f"end of: {self._lasting.name}")
        next(self._repair, None)
        self._lasting = None

    def _feed(self, incident: Incident | None) -> None:
        """Let all workloads write their input at once, and strike while it is being processed."""
        site = self.site
        tasks = {each.writer: site.loop.run_as(each.writer, each.feed()) for each in self._workloads}
        if incident is not None:
            site.is_in_brief_incident = True
            site.run_for(site.random.uniform(0, _STRIKE_S_MAX))
            repair = self._begin(incident)
            site.run_for(site.random.uniform(*_BRIEF_S))
            next(repair, None)
            site.is_in_brief_incident = False
        site.wait(lambda: (name for name, task in tasks.items() if not task.done()), "writer hangs")
        for task in tasks.values():
            task.result()

    def _unfinished(self, *, is_final: bool = False) -> Iterator[str]:
        for results in self.site.results:
            yield from results.missing(is_final=is_final)
        for workload in self._workloads:
            yield from workload.unfinished()

    def _wrong_findings(self) -> Iterator[str]:
        """Yield what ``health`` reports without a reason, and what it should report but does not."""
        try:
            problems = [*find_problems(self.site), *(p for each in self._workloads for p in each.problems())]
        except RequestTimeout as error:
            # Just after a power cut, the check may use its old connection to that broker, so try again.
            yield str(error)
            return
        required = self._lasting.must_report if self._lasting else ()
        allowed = (*required, *(self._lasting.may_report if self._lasting else ()))
        if self.site.is_disturbed:
            # After a leap, an archive that is delayed by some seconds of retries looks days behind.
            allowed += ("archive",)
        for problem in problems:
            if problem.kind not in allowed and not any(each.explains(problem) for each in self._workloads):
                yield f"nothing explains the {problem.kind!r} problem: {problem.what}"
        for kind in required:
            if all(problem.kind != kind for problem in problems):
                yield f"no {kind!r} problem is reported"

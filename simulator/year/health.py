"""Runs raftlog's own health check against the simulated cluster."""

from collections.abc import Coroutine
from typing import Any, TypeVar, cast

from raftlog.api.extension import cluster_of
from raftlog.client.admin import health
from raftlog.client.admin.health import Problem
from raftlog.client.cluster.process_client import HasProcessClient
from simulator.year.site import OPERATOR, Site

T = TypeVar("T")


class _BlockingLog:
    """Stands in for a blocking Log, its process client and its I/O thread, which the simulator cannot run."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self.io = self
        self.cluster = site.run(OPERATOR, self._connect())

    async def _connect(self) -> object:
        return cluster_of(self._site.connect(OPERATOR))

    def _connected(self) -> _BlockingLog:
        return self

    def call(self, work: Coroutine[Any, Any, T]) -> T:
        return self._site.run(OPERATOR, work)


def find_problems(site: Site) -> list[Problem]:
    """Return what ``raftlog health`` reports, except about deployments, for which it would ask Ray."""
    return health.check(cast("HasProcessClient", _BlockingLog(site))).problems

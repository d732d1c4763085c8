"""Fetches the status of deployments for all open pages and for the health banner."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import threading
from typing import TYPE_CHECKING, Final

from raftlog.client.admin.health import Problem
from raftlog.client.admin.health.deployments import deployment_problem, deployment_problems
from raftlog.console.response_cache import ResponseCache
from raftlog.errors import DeploymentsUnavailable, RaftlogError
from raftlog.util.visible import visible

if TYPE_CHECKING:
    from raftlog.client.admin.deployment_reader import DeploymentReader
    from raftlog.deployment.status import DeploymentStatus

CACHE_TTL_S: Final = 1.0
CALL_TIMEOUT_S: Final = 8.0
"""The timeout of each call to the metadata actor and to the supervisor."""
TIMEOUT_S: Final = 12.0
"""How long a page waits. Some of Ray's calls have no timeout, and block while the head is down."""
BANNER_WAIT_S: Final = 0.5
"""How long a poll of the brokers may be delayed by waiting for the supervisor."""


class DeploymentWatcher:
    """Calls the deployment supervisor on demand, with at most one call in flight.

    Args:
        reader: Makes the blocking call.
        cluster: The name of the cluster.
    """

    def __init__(self, reader: DeploymentReader, cluster: str) -> None:
        self._reader = reader
        self._cluster = cluster
        self._cache = ResponseCache()
        self._call: concurrent.futures.Future[list[DeploymentStatus]] | None = None
        self._problems: list[Problem] = []

    async def statuses(self) -> list[DeploymentStatus]:
        """Return the status of every deployment, sorted by name.

        Raises:
            DeploymentsUnavailable: The statuses could not be fetched, for whatever reason.
        """
        return await self._cache.get("statuses", CACHE_TTL_S, self._fetch)

    async def problems(self) -> list[Problem]:
        """Return the problems for the health banner. If the supervisor is slow, return the previous ones."""
        with contextlib.suppress(TimeoutError, DeploymentsUnavailable):
            await asyncio.wait_for(self.statuses(), BANNER_WAIT_S)
        return self._problems

    async def _fetch(self) -> list[DeploymentStatus]:
        if self._call is None or self._call.done():
            self._call = self._call_in_thread()
        try:
            statuses = await asyncio.wait_for(asyncio.wrap_future(self._call), TIMEOUT_S)
        except Exception as error:  # Ray raises many types of its own
            reason = _reason(error)
            what = f"the state of the deployments is unknown ({visible(reason)})"
            self._problems = [deployment_problem(what, "check Ray's head node")]
            raise DeploymentsUnavailable(reason) from error
        self._problems = list(deployment_problems(statuses, self._cluster))
        return statuses

    def _call_in_thread(self) -> concurrent.futures.Future[list[DeploymentStatus]]:
        call: concurrent.futures.Future[list[DeploymentStatus]] = concurrent.futures.Future()
        call.set_running_or_notify_cancel()  # a timeout cannot cancel a running future

        def run() -> None:
            try:
                call.set_result(self._reader.statuses(CALL_TIMEOUT_S))
            except Exception as error:  # noqa: BLE001 - the future passes it on
                call.set_exception(error)

        # Python waits for an executor's threads at exit, so a blocked call would prevent Ctrl-C.
        threading.Thread(target=run, name="raftlog-console-deployments", daemon=True).start()
        return call


def _reason(error: Exception) -> str:
    if isinstance(error, RaftlogError):
        return error.message
    if isinstance(error, TimeoutError):
        return f"the deployment supervisor did not respond within {TIMEOUT_S:g} s"
    return f"the call to the deployment supervisor failed: {type(error).__name__}: {error}"

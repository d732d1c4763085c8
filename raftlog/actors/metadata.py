"""The metadata actor, which starts and supervises a cluster.

Ray imports this module in every client process that calls the actor, so it must not import any broker code.
The implementation is in ``cluster_host.py``, which is imported only in the actor's own process.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal

import ray

from raftlog.actors.origin import Origin

if TYPE_CHECKING:
    from raftlog.actors.broker import BrokerInfo
    from raftlog.actors.broker_processes import ClusterSpec
    from raftlog.controller.controller import PlannedMove


class MetadataHost:
    """The class of the metadata actor. Every method delegates to
    :class:`raftlog.actors.cluster_host.ClusterHost`.

    Args:
        spec: The start arguments of the cluster to run.
    """

    def __init__(self, spec: ClusterSpec) -> None:
        from raftlog.actors.cluster_host import ClusterHost

        self._host = ClusterHost(spec)

    async def bootstrap(
        self, take_over: str = "", *, supervisor: Literal["find", "create"] | None = None
    ) -> Any:
        # A request for the deployment supervisor has no method of its own. Ray would reject calls between
        # this release and earlier ones if the class had different methods in them.
        if supervisor is not None:
            return await self._host.deployment_supervisor(creates=supervisor == "create")
        return await self._host.bootstrap(take_over)

    async def spec(self) -> ClusterSpec:
        return self._host.status().encode()

    async def origin(self) -> Origin:
        return await self._host.origin()

    async def pid(self) -> int:
        return await self._host.pid()

    async def brokers(self) -> dict[int, BrokerInfo | str]:
        return await self._host.brokers()

    async def plan(self, begin: bool = False) -> list[PlannedMove]:
        return await self._host.plan(begin)

    async def stop(self, force: bool, ignore: tuple[str, ...] = ()) -> None:
        await self._host.stop(force, ignore)


MetadataActor: Any = ray.remote(MetadataHost)

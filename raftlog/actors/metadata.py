"""The metadata actor, which starts and supervises a cluster.

Ray imports this module in every client process that calls the actor, so it must not import any broker code.
The implementation is in ``cluster_host.py``, which is imported only in the actor's own process.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NoReturn

import ray

from raftlog.actors.delegate import Delegate
from raftlog.errors import RaftlogError
from raftlog.version import software_version

if TYPE_CHECKING:
    from raftlog.actors.cluster_spec import ClusterSpec


class MetadataHost(Delegate):
    """The class of the metadata actor. Its host is a
    :class:`raftlog.actors.cluster.cluster_host.ClusterHost`.

    Only clients of raftlog 1.x call ``bootstrap`` and ``spec``, which exist so that they get a clear error.

    Args:
        spec: The start arguments of the cluster to run.
    """

    def __init__(self, spec: ClusterSpec) -> None:
        from raftlog.actors.cluster.cluster_host import ClusterHost

        self.host = ClusterHost(spec)

    async def bootstrap(self) -> Any:
        """Lead the client to the brokers, whose handshake rejects it."""
        try:
            return await self.host.bootstrap()
        except RaftlogError:
            _reject_old_client()

    async def spec(self) -> NoReturn:
        _reject_old_client()


def _reject_old_client() -> NoReturn:
    # This must not be one of raftlog's errors, after which ``raftlog.start`` of 1.x would kill the actor.
    raise RuntimeError(
        f"this cluster runs raftlog {software_version()}, which does not accept clients of 1.x: upgrade "
        "raftlog where this program runs"
    ) from None


MetadataActor: Any = ray.remote(MetadataHost)

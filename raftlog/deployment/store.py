"""Reads and writes the declarations of deployments in the cluster's metadata."""

import asyncio
from typing import Final, NamedTuple

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.controller.observer import Observer
from raftlog.deployment.declaration import Declaration, decode, encode
from raftlog.errors import Busy
from raftlog.net.rpc_metadata import MetadataCommandRequest
from raftlog.state.metadata_commands import CODEC, SetDeployment

_TIMEOUT_S: Final = 10.0


class Stored(NamedTuple):
    """A declaration, and the revision under which the metadata stores it."""

    revision: int
    declaration: Declaration


class DeclarationStore:
    """The declarations in one cluster's metadata.

    Args:
        client: A cluster client that has the controller role.

    Attributes:
        known: The declarations by name, as of the latest read or write. The dict is replaced, never changed.
    """

    def __init__(self, client: ClusterClient) -> None:
        self.known: dict[str, Stored] = {}
        self._client = client
        self._observer = Observer(client)
        self._lock = asyncio.Lock()
        self._newest_seen_index: int | None = None
        """The newest log index that is known to be committed, or None if a write may have been missed."""

    async def read(self) -> dict[str, Stored]:
        """Fetch the declarations. The result is never older than an earlier read or write.

        Raises:
            RaftlogError: The brokers did not respond.
        """
        async with self._lock:
            if self._newest_seen_index is None:
                # A new metadata leader may not have applied all committed entries yet. Deleting a deployment
                # that cannot exist changes nothing, but yields an index that a current response must reach.
                self._newest_seen_index = await self._send(SetDeployment("", 0, None))

            image, _ = await self._observer.fetch_metadata()
            # An image from before the newest index that this store has seen could lack a write.
            if image.applied_index < self._newest_seen_index:
                raise Busy("the leader of the metadata is still catching up")
            self._newest_seen_index = image.applied_index

            known = {}
            for name, (revision, value) in image.deployments.items():
                cached = self.known.get(name)
                if cached is not None and cached.revision == revision:
                    known[name] = cached
                else:
                    known[name] = Stored(revision, decode(name, value))
            self.known = known
            return self.known

    async def write(self, name: str, revision: int, declaration: Declaration | None) -> None:
        """Replace the declaration that has this revision, or delete it.

        Raises:
            StaleDeclaration: The stored revision is another one. This also happens if the write succeeded,
                but its response was lost and the request was repeated.
            RaftlogError: The brokers did not respond. The write may still take effect.
        """
        command = SetDeployment(name, revision, None if declaration is None else encode(declaration))
        async with self._lock:
            # If the response is lost, the write may have been committed at an index that is unknown here.
            was_current = self._newest_seen_index is not None
            self._newest_seen_index = None
            revision = await self._send(command)
            self._newest_seen_index = revision if was_current else None

            self.known = {other: stored for other, stored in self.known.items() if other != name}
            if declaration is not None:
                self.known[name] = Stored(revision, declaration)

    async def _send(self, command: SetDeployment) -> int:
        client = self._client
        response, _ = await client.call_leader(
            client.metadata_view, MetadataCommandRequest(), (CODEC.encode(command),), timeout=_TIMEOUT_S
        )
        return int(response.result)

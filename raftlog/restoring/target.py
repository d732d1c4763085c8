"""Wraps the requests with which a restore inspects and changes the running cluster."""

from collections.abc import Callable, Iterable, Sequence
from hashlib import sha256
from typing import Final, Self, TypeVar

import msgspec

from raftlog.archive.bucket import Bucket
from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.admin.points import open_archive
from raftlog.client.admin.sync_methods import AllMethods
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.coordinators import GROUPS_TOPIC, coordinator
from raftlog.errors import GroupNotEmpty
from raftlog.model.restores import Restore
from raftlog.net import rpc, rpc_groups, rpc_metadata
from raftlog.net.rpc_restores import (
    BeginRestoreRequest,
    DescribeRestoresRequest,
    FinishRestoreRequest,
    RestoreOffsetsRequest,
    RestoresResponse,
)
from raftlog.processing.growth.marker import describe
from raftlog.util.commands import shell_command

R = TypeVar("R", bound=msgspec.Struct)

_HOLD: Final = "7d"
"""How long a restore point is protected from expiry if the restore that uses it is interrupted."""
_TRANSACTION_WAIT_S: Final = 120.0
"""How long to wait for the transaction of a worker that was killed."""


class Target:
    """The cluster into which topics are restored.

    Attributes:
        topics: The existing topics by name.
        restores: For each topic that was restored or is being restored, the restore point that it comes from.
    """

    bucket: Bucket

    def __init__(self, cluster: ClusterClient) -> None:
        self.cluster: Final = cluster
        self.admin: Final = AllMethods(cluster)
        self.topics: dict[str, rpc_metadata.TopicRow] = {}
        self.restores: dict[str, Restore] = {}
        self.brokers = 0
        self.serves_kafka = False

    @classmethod
    async def open(cls, cluster: ClusterClient) -> Self:
        """Fetch the cluster's metadata, and open its archive.

        Raises:
            PermissionDenied, ConfigError: The cluster or this user cannot restore anything.
        """
        target = cls(cluster)
        await target._call_metadata(DescribeRestoresRequest())
        target.bucket = await open_archive(cluster)
        return target

    @classmethod
    async def without_archive(cls, cluster: ClusterClient) -> Self:
        """Fetch the cluster's topics, for a change that reads no restore point."""
        target = cls(cluster)
        await target._fetch_topics()
        return target

    def command(self, words: str, *arguments: object, **options: object) -> str:
        """Format a ``raftlog`` command line that addresses this cluster, for use in a hint to the user."""
        return shell_command(words, *arguments, **options, cluster=self.cluster.name)

    # -- topics ----------------------------------------------------------------------------------------------

    async def _call_metadata(self, request: rpc.Request[RestoresResponse]) -> None:
        cluster = self.cluster
        response, _ = await cluster.call_leader(cluster.metadata_view, request, timeout=CALL_TIMEOUT_S)
        # Raise the metadata version that the client requires. The lookup below then ignores metadata from a
        # broker that has not yet applied the change that was just made.
        cluster.cache.version = max(cluster.cache.version, response.version)
        await self._fetch_topics()
        self.restores = response.restores

    async def _fetch_topics(self) -> None:
        metadata = await self.cluster.metadata(None, timeout=CALL_TIMEOUT_S)
        self.topics = {row.name: row for row in metadata.topics}
        self.brokers = len(metadata.brokers)
        self.serves_kafka = any(broker.kafka for broker in metadata.brokers)

    def unfinished(self, name: str) -> Restore | None:
        """Return the details of a topic's restore if that restore is still incomplete, and otherwise None."""
        restore = self.restores.get(name)
        return None if restore is None or restore.is_complete else restore

    async def begin(self, topics: list[tuple[rpc_metadata.CreateTopicRequest, Restore]]) -> None:
        """Create the topics to restore into, replacing any with the same names. Clients cannot use them until
        :meth:`finish` is called.
        """
        replaced = [
            self.topics[creation.name].topic_id for creation, _ in topics if creation.name in self.topics
        ]
        await self._call_metadata(BeginRestoreRequest(topics, replaced))
        for creation, _ in topics:
            # A topic that was just created should now be in ``self.topics``. If it is not, call
            # ``describe_topic``, which raises an error that says why, such as a missing permission.
            if creation.name not in self.topics:
                await self.admin.describe_topic(creation.name)

    async def finish(self, names: Iterable[str]) -> None:
        """Mark the restores of these topics as complete, so that clients can use them."""
        await self._call_metadata(FinishRestoreRequest([self.topics[name].topic_id for name in names]))

    # -- points ----------------------------------------------------------------------------------------------

    async def hold(self, user: str, cut: int) -> None:
        """Protect a restore point from expiry until :meth:`release`. ``user`` names the topic or group that
        needs it.
        """
        await self.admin.mark_point(f"{_hold_prefix(user)}{cut}", at=cut, keep=_HOLD)

    async def holds(self, user: str) -> list[str]:
        """Return the names of the restore points that :meth:`hold` protects for this topic or group."""
        marks = (await self.admin.describe_points()).marks
        return [name for name in marks if name.startswith(_hold_prefix(user))]

    async def release(self, user: str) -> None:
        """Stop protecting the restore points that are held for this topic or group, including those of
        earlier attempts.
        """
        for name in await self.holds(user):
            await self.admin.unmark_point(name, missing_ok=True)

    # -- groups ----------------------------------------------------------------------------------------------

    async def _call_group(self, group: str, make: Callable[..., rpc.Request[R]], *fields: object) -> R:
        view = await coordinator(self.cluster, GROUPS_TOPIC, group, timeout=CALL_TIMEOUT_S)
        request = make(view.topic_id, view.index, *fields)
        response, _ = await self.cluster.call_leader(view, request, timeout=_TRANSACTION_WAIT_S)
        return response

    async def check_stopped(self, group: str) -> None:
        """Raise GroupNotEmpty if the group has members."""
        if (row := await describe(self.cluster, group)) is not None and row.members:
            raise GroupNotEmpty(
                f"group {group!r} has members",
                members=[member.member_id for member in row.members],
                hint="stop its workers or its deployment, and repeat the command",
            )

    async def offsets(
        self, group: str, keys: Sequence[tuple[bytes, int]] | None = None
    ) -> dict[tuple[bytes, int], rpc_groups.GroupOffset]:
        """Return a group's committed offsets, including those in deleted topics.

        The request waits for any open transaction that may change them.
        """
        response = await self._call_group(group, rpc_groups.OffsetFetchRequest, group, keys)
        return {(row.topic_id, row.partition): row for row in response.offsets}

    async def recent_offsets(self, group: str) -> dict[tuple[bytes, int], int]:
        """Return the offsets of a group that may be running, without waiting for its transactions."""
        row = await describe(self.cluster, group)
        return (
            {}
            if row is None
            else {(committed.topic_id, committed.partition): committed.offset for committed in row.offsets}
        )

    async def restore_offsets(
        self, group: str, offsets: list[rpc_groups.GroupOffset], *, is_native: bool
    ) -> None:
        """Commit a group's offsets in a topic that is still being restored."""
        await self._call_group(group, RestoreOffsetsRequest, group, offsets, is_native)

    async def replace_offsets(self, group: str, offsets: list[rpc_groups.GroupOffset]) -> None:
        """Commit these offsets, and delete the group's other offsets in existing topics. Raise GroupNotEmpty
        if the group has members.
        """
        await self._call_group(
            group,
            rpc_groups.OffsetCommitRequest,
            group,
            rpc_groups.NO_MEMBER,
            rpc_groups.LEAVE_EPOCH,
            offsets,
        )

        existing_ids = {row.topic_id for row in self.topics.values()}
        kept = {(row.topic_id, row.partition) for row in offsets}
        others = [
            (topic_id, index)
            for topic_id, index in await self.offsets(group)
            if topic_id in existing_ids and (topic_id, index) not in kept
        ]
        if others:
            await self._call_group(group, rpc_groups.DeleteOffsetsRequest, group, others)


def _hold_prefix(user: str) -> str:
    return f"restoring-{sha256(user.encode()).hexdigest()[:12]}-"

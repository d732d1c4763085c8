"""Previews of creating, changing and deleting topics, and of deleting their records."""

from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any

from msgspec.structs import replace

from raftlog.client.admin.descriptions import PartitionDescription
from raftlog.client.admin.methods import CALL_TIMEOUT_S, OfCluster
from raftlog.client.admin.previews.preview import Preview, format_count, topic_identity
from raftlog.client.admin.topic_changes import remove_topic
from raftlog.client.admin.topics import Before, TopicMethods, check_replication_factor, setting_changes
from raftlog.net.rpc import NO_POINT, Request, Struct
from raftlog.net.rpc_cluster import UNCHANGED, AlterTopicRequest, ConfigureTopicRequest
from raftlog.net.rpc_metadata import CreateTopicRequest
from raftlog.record.gap import offsets_between
from raftlog.record.types import TopicPartition
from raftlog.util.names import validate_topic_name


def unit_of(partitions: Iterable[PartitionDescription]) -> str:
    """Return "record" if every offset of these partitions holds a record, and "offset" otherwise.

    Transaction markers and compaction leave offsets without a record.
    """
    are_records = all(
        partition.records == offsets_between(partition.start_offset, partition.committed)
        for partition in partitions
    )
    return "record" if are_records else "offset"


class TopicPreviews(TopicMethods, OfCluster):
    """Previews changes of topics.

    The brokers check a creation or an alteration in a dry run, so a preview raises the same errors as the
    change would.
    """

    async def creation(
        self, name: str, partitions: int, replication_factor: int | str, config: Mapping[str, Any]
    ) -> Preview[None]:
        """Preview :meth:`create_topic`."""
        from raftlog.config import TopicConfig  # imported lazily, because it imports pydantic

        settings = TopicConfig.model_validate(config)
        request = CreateTopicRequest(
            validate_topic_name(name),
            partitions,
            check_replication_factor(replication_factor),
            settings.model_dump(exclude_unset=True),
            is_dry_run=True,
        )
        response = await self._send(request)
        replicas = len(response.topic.partitions[0].replicas) if response.topic.partitions else None
        each = "" if replicas is None else f", with {format_count(replicas, 'replica')} of each"
        return Preview(
            basis={"the number of replicas": replicas},
            apply=lambda _: self.create_topic(name, partitions, replication_factor, config),
            says=f"The topic will have {format_count(partitions, 'partition')}{each}.",
            warnings=[settings.doubt] if settings.doubt else [],
        )

    async def new_settings(
        self, name: str, topic_id: bytes, config: Mapping[str, Any]
    ) -> Preview[dict[str, Any]]:
        """Preview :meth:`alter_topic` for the topic that has this id."""
        request = ConfigureTopicRequest(name, setting_changes(config), point=NO_POINT, topic_id=topic_id)
        response = await self._send(replace(request, is_dry_run=True))
        return Preview(
            basis={"the topic's configuration": response.config},
            apply=partial(self._configure, request, CALL_TIMEOUT_S),
        )

    async def new_layout(
        self, name: str, topic_id: bytes, partitions: int | None, replication_factor: int | str | None
    ) -> Preview[None]:
        """Preview a new total of partitions and a new replication factor for the topic that has this id.

        The caller must warn the user that keys move, and of the topic's hazards (``find_hazard``).
        """
        request = AlterTopicRequest(
            name,
            UNCHANGED if partitions is None else partitions,
            UNCHANGED if replication_factor is None else check_replication_factor(replication_factor),
            allow_key_reorder=True,
            topic_id=topic_id,
        )
        response = await self._send(replace(request, is_dry_run=True))

        async def apply(_: bool) -> None:
            await self._send(request)
            if partitions is not None:
                await self._wait_for_partitions(name, partitions, CALL_TIMEOUT_S)

        return Preview(basis={"the number of partitions": response.partitions}, apply=apply)

    async def deletion(self, name: str) -> Preview[None]:
        """Preview :meth:`delete_topic`."""
        described = await self.describe_topic(name)
        topic_id = bytes.fromhex(described.topic_id)
        led = [partition.records for partition in described.partitions if partition.records is not None]
        records = format_count(sum(led), "record")
        if leaderless := len(described.partitions) - len(led):
            records += f", the unknown number in {format_count(leaderless, 'partition')} without a leader"

        remove = partial(remove_topic, self._cluster, name, CALL_TIMEOUT_S, topic_id=topic_id)
        return Preview(
            basis=topic_identity(name, topic_id),
            apply=lambda is_required: self._with_point(remove, CALL_TIMEOUT_S, is_required=is_required),
            says=f"This deletes the topic with its {records}, and any that are written until then.",
        )

    async def record_deletion(self, name: str, before: Before) -> Preview[dict[TopicPartition, int]]:
        """Preview :meth:`delete_records`. Records that are written after the preview are kept."""
        topic = await self._cluster.current_topic(validate_topic_name(name), timeout=CALL_TIMEOUT_S)
        offsets = await self._resolve_deletion_offsets(name, topic.partitions, before, CALL_TIMEOUT_S)
        described = (await self.describe_topic(name)).partitions
        affected = {place: described[place.partition] for place in offsets}
        count = sum(
            offsets_between(affected[place].start_offset, offset) for place, offset in offsets.items()
        )
        return Preview(
            basis=topic_identity(name, topic.topic_id),
            apply=lambda is_required: self.delete_records(
                name, dict(offsets.items()), require_point=is_required
            ),
            says=f"This deletes {format_count(count, unit_of(affected.values()))}.",
        )

    async def _send[R: Struct](self, request: Request[R]) -> R:
        view = self._cluster.metadata_view
        response, _ = await self._cluster.call_leader(view, request, timeout=CALL_TIMEOUT_S)
        return response

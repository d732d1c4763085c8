"""Previews of resetting and deleting task queues."""

from typing import Literal

from raftlog.client.admin.methods import CALL_TIMEOUT_S, OfCluster
from raftlog.client.admin.previews.preview import Basis, Preview, format_count, topic_identity
from raftlog.client.admin.queues import QueueDescription, QueueMethods
from raftlog.client.consumer.offsets import OffsetFinder
from raftlog.net.rpc_queues import MOVE
from raftlog.net.rpc_records import OFFSET_LATEST, READ_UNCOMMITTED


class QueuePreviews(QueueMethods, OfCluster):
    """Previews changes of task queues."""

    async def reset(self, topic: str, to: Literal["earliest", "latest"], group: str) -> Preview[None]:
        """Preview :meth:`reset_queue`. Tasks that are added after the preview are kept."""
        queue = await self.describe_queue(topic, group)
        basis = await self._basis_of(queue)
        if to == "earliest":
            return Preview(
                basis=basis,
                apply=lambda is_required: self.reset_queue(topic, to, group, require_point=is_required),
                says="The queue will run all of its tasks again.",
            )

        ends = {partition.partition: partition.end for partition in queue.partitions}
        says = f"The queue will drop {format_count(queue.size, 'task')}"
        # The description omits partitions in which the queue does not exist yet.
        views = (await self._cluster.topic(topic, timeout=CALL_TIMEOUT_S)).partitions
        if unused := [view for view in views if view.index not in ends]:
            found = await OffsetFinder(self._cluster, READ_UNCOMMITTED).find_each(unused, OFFSET_LATEST)
            ends |= {view.index: end for view, end in zip(unused, found, strict=True)}
            says += f", and those of {format_count(len(unused), 'partition')} that it has not read yet"
        return Preview(
            basis=basis,
            apply=lambda is_required: self._alter_queue(topic, group, MOVE, ends, require_point=is_required),
            says=f"{says}.",
        )

    async def deletion(self, topic: str, group: str) -> Preview[None]:
        """Preview :meth:`delete_queue`."""
        queue = await self.describe_queue(topic, group)
        return Preview(
            basis=await self._basis_of(queue),
            apply=lambda is_required: self.delete_queue(topic, group, require_point=is_required),
            says=f"The queue has {format_count(queue.size, 'unfinished task')}.",
        )

    async def _basis_of(self, queue: QueueDescription) -> Basis:
        topic = await self._cluster.current_topic(queue.topic, timeout=CALL_TIMEOUT_S)
        starts = {partition.partition: partition.start for partition in queue.partitions}
        return topic_identity(queue.topic, topic.topic_id) | {"the queue's position": starts}

"""The console action that aborts a transaction."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Final

from msgspec import Meta

from raftlog.api.extension import cluster_of
from raftlog.client.admin.previews.transactions import TransactionPreviews
from raftlog.console.actions.action import Action, Plan
from raftlog.console.listing import parse_number
from raftlog.util.names import validate_topic_name

if TYPE_CHECKING:
    from raftlog.console.site import Site

EPOCH_MAX: Final = 2**15 - 1


class AbortTransaction(Action, frozen=True):
    """Aborts a transaction, like ``raftlog transactions abort``.

    The target is either the open transaction of a transactional id, or a hanging transaction in one
    partition.
    """

    id: str | None = None
    topic: str = ""
    partition: Annotated[int, Meta(ge=0, le=2**31 - 1)] = 0
    producer_id: str = ""
    epoch: Annotated[int, Meta(ge=0, le=EPOCH_MAX)] = 0

    async def plan(self, site: Site) -> Plan:
        previews = TransactionPreviews(cluster_of(site.log))
        if self.id is not None:
            preview = await previews.abort(self.id)
            command = site.shell.command("raftlog transactions abort", [self.id])
        else:
            topic = validate_topic_name(self.topic)
            producer_id = parse_number(self.producer_id, "producer_id")
            preview = await previews.abort_hanging(topic, self.partition, producer_id, self.epoch)
            options = [
                ("--topic", topic),
                ("--partition", self.partition),
                ("--producer-id", producer_id),
                ("--epoch", self.epoch),
            ]
            command = site.shell.command("raftlog transactions abort", [], options)

        done = (
            "The transaction was aborted."
            if preview.is_open
            else f"{self.id} had no open transaction, and was fenced."
        )
        return Plan.of(preview, command, lambda _: done, destroys=preview.is_open)

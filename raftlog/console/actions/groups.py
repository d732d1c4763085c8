"""The console action that resets a group's offsets."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal

from raftlog.api.extension import cluster_of
from raftlog.client.admin.previews.groups import GroupPreviews, Move
from raftlog.console.actions.action import Action, Plan
from raftlog.console.listing import parse_number

if TYPE_CHECKING:
    from raftlog.client.admin.groups import ResetTo
    from raftlog.console.site import Site


class ResetGroup(Action, frozen=True):
    """Moves a group's offsets in one topic, like ``raftlog groups reset``."""

    group: str
    topic: str
    to: Literal["earliest", "latest", "time", "offset"]
    ms: str = ""
    """For "time", the time in milliseconds since the epoch."""
    partition: str = ""
    offset: str = ""

    def _target(self) -> ResetTo:
        if self.to == "time":
            return parse_number(self.ms, "ms")
        if self.to == "offset":
            place = self.topic, parse_number(self.partition, "partition", highest=2**31 - 1)
            return {place: parse_number(self.offset, "offset")}
        return self.to

    async def plan(self, site: Site) -> Plan:
        preview = await GroupPreviews(cluster_of(site.log)).reset(self.group, self.topic, self._target())
        # The command names the offsets, because "latest" would skip more by the time that it runs.
        offsets = ",".join(f"{move.partition}={move.offset}" for move in preview.moves)
        return Plan.of(
            preview,
            site.shell.command("raftlog groups reset", [self.group, self.topic], [("--to", offsets)]),
            lambda _: f"The offsets of group {self.group} were reset.",
            rows=[_row(move) for move in preview.moves],
            destroys=True,
            takes_point=True,
        )


def _row(move: Move) -> dict[str, Any]:
    return move._asdict() | {"skips": move.skips, "repeats": move.repeats}

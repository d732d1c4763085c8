"""The steps that both kinds of rewind share: to a restore point, and to other offsets with empty state."""

from typing import Final

from raftlog.client.admin.stages import reject_stage
from raftlog.errors import ConfigError, GroupNotEmpty, PermissionDenied
from raftlog.model.pipeline_layout import PipelineLayout
from raftlog.processing.growth.marker import describe, is_advancing, move_in
from raftlog.restoring.target import Target


class Rewind:
    """Finds the groups and topics of the pipeline to rewind, and checks that it has stopped.

    Raises:
        ConfigError: The group's name is invalid, or the group is only one stage of a pipeline.
    """

    def __init__(self, target: Target, group: str) -> None:
        if not isinstance(group, str) or not group:
            raise ConfigError(f"group must be a non-empty string, got {group!r}")
        reject_stage(group, "raftlog groups rewind", target.cluster.name)
        self._target: Final = target
        self._group: Final = group
        self._layout = PipelineLayout.find(group, target.topics)

    async def _check_stopped(self, groups: list[str]) -> None:
        """Raise an error if any stage has workers or is partly hidden from the user, so that the pipeline is
        not left half rewound.
        """
        for group in groups:
            await self._target.check_stopped(group)
            row = await describe(self._target.cluster, group)
            if row is not None and row.is_partial:
                raise PermissionDenied(
                    f"cannot rewind group {self._group!r}, because it has offsets in topics that you may not "
                    "describe, which would not move",
                    hint="ask for the permission to read all its sources, or let an administrator rewind it",
                )
            # Workers that move a stage's state are not members of any group.
            move = move_in(row)
            if move is not None and await is_advancing(self._target.cluster, move):
                raise GroupNotEmpty(
                    f"a worker is {move}",
                    members=[],
                    hint="stop the pipeline's workers or its deployment, and repeat the command",
                )

"""Finds the topics that processors write to, in order to warn about outputs that a restore loses or a rewind
repeats.
"""

from contextlib import suppress

from raftlog.archive.topics import ArchivedTopics
from raftlog.client.admin.group_status import status_of
from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.errors import DamagedData, DataNotFound, StateMismatch
from raftlog.model.state_records import REPLAY_EFFECTS
from raftlog.restoring.positions import progress_at
from raftlog.restoring.target import Target


async def sinks_of(target: Target, archived: ArchivedTopics, group: str) -> set[str]:
    """Return the topics that a group's processor writes to.

    The names come from the workers' status reports or, if there are none, from the group's archived state.

    Brokers forget the reports when they restart, so the sink of a group without state may be unknown.
    """
    status = await status_of(target.cluster, group, CALL_TIMEOUT_S)
    if status is not None and status.processor is not None and status.processor.setup.sink:
        return {status.processor.setup.sink}
    with suppress(StateMismatch, DataNotFound, DamagedData):
        progress_by_partition = await progress_at(target.bucket, archived, group)
        return {progress.sink for progress in progress_by_partition.values() if progress.sink}
    return set()


async def missing_outputs(target: Target, archived: ArchivedTopics, topic: str) -> list[str]:
    """Return a warning for each processor that has written to a topic since the restore point."""
    groups = await archived.coordinators.groups()
    warnings = []
    for name in await target.admin.groups():
        then = groups[name].offsets if name in groups else {}
        now = await target.recent_offsets(name)
        has_moved = any(key not in then or then[key].offset != offset for key, offset in now.items())
        if has_moved and topic in await sinks_of(target, archived, name):
            rewind = target.command("raftlog groups rewind", name, to_point=archived.cut.number)
            remedy = f"run {rewind}" if then else "let the group start from the beginning"
            warnings.append(
                f"the topic lacks what group {name!r} has written to it since this point; to write that "
                f"again, {remedy}; {REPLAY_EFFECTS}"
            )
    return warnings

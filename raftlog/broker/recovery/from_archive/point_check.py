"""Verifies a restore point, and describes what restoring it would do. Nothing here writes to the archive."""

import asyncio
from collections.abc import Callable, Iterator
from typing import Final

from msgspec.structs import replace

from raftlog.archive.bucket import Bucket
from raftlog.archive.cut_survey import CutSurvey
from raftlog.archive.cuts import CLEAN_STOP, Cut, cut_name, cut_number, list_cuts, newest_readable_cut
from raftlog.archive.point import PointName, RestorePlan, Verification
from raftlog.archive.point_settings import BEFORE_RESTORE, read_marks, read_policy
from raftlog.archive.points import last_saved_cut, resolve_point
from raftlog.archive.topics import ArchivedPartition, ArchivedTopics
from raftlog.archive.volumes import is_volume_intact
from raftlog.broker.recovery.from_archive.cut_check import check_cut
from raftlog.errors import DamagedData
from raftlog.security.acls import ANY_HOST, Acl, Pattern
from raftlog.state.metadata import MetadataState
from raftlog.util.units import format_rounded_size

_CONCURRENT_VOLUMES: Final = 8


async def verify_point(
    bucket: Bucket,
    name: PointName | None,
    now_ms: int,
    *,
    all_data: bool = False,
    progress: Callable[[str], None] = lambda _: None,
) -> Verification:
    """Check that the archive has every file that a restore point needs, and that no named restore point is
    missing.

    Args:
        name: The point, or None for the newest one.
        all_data: Also download the volumes of ordinary topics, and compare their checksums.
        progress: Called with a description of how far the download has come.

    Raises:
        DataNotFound, ConfigError, DamagedData: The point's cut could not be found or read.
    """
    # Read the names of the restore points (marks) before listing the points themselves (cuts). In the reverse
    # order, a point that is created and named between the two steps would appear to have a name but no data,
    # and would be reported as lost.
    marks = await read_marks(bucket)
    numbers = {cut_number(listed.name) for listed in await list_cuts(bucket)}
    point, cut = await resolve_point(bucket, max(numbers, default=0) if name is None else name, now_ms)

    problems = [
        f"the point {mark.name} is lost, because {cut_name(mark.cut)} is gone"
        for mark in marks
        if mark.cut not in numbers and mark.expires_ms > now_ms
    ]
    problems += await _find_damage(bucket, cut, all_data, progress)

    # The cluster may have expired the point and removed its files during the check. The missing files are
    # then no sign of damage.
    if problems:
        remaining = {cut_number(listed.name) for listed in await list_cuts(bucket, cut.number)}
        if cut.number not in remaining:
            problems = [
                f"restore point {cut.number} expired while it was being verified: mark a point, and "
                "verify that"
            ]
    return Verification(point, tuple(dict.fromkeys(problems)))


async def _find_damage(
    bucket: Bucket, cut: Cut, all_data: bool, progress: Callable[[str], None]
) -> list[str]:
    """Return a message for each problem with the archive's policy file and with the files of ``cut``."""
    problems: list[str] = []
    try:
        await read_policy(bucket)
    except DamagedData as error:
        problems.append(error.message)
    try:
        problems += await _find_losses(bucket, cut)
        if all_data:
            problems += await _check_volumes(bucket, cut, progress)
    except DamagedData as error:
        problems.append(error.message)
    return problems


async def _find_losses(bucket: Bucket, cut: Cut) -> tuple[str, ...]:
    # ``cut.missing`` lists data that was lost in an earlier restore. Clear that list before the check, so
    # that the result contains only damage to this cut (cluster snapshot) itself.
    return (await check_cut(bucket, replace(cut, missing=()), repair=False)).missing


async def _check_volumes(bucket: Bucket, cut: Cut, progress: Callable[[str], None]) -> list[str]:
    """Download the volume files (files of older records) that a cut needs, verify their checksums, and return
    a message for each problem.
    """
    problems: list[str] = []
    read_bytes = 0

    async def check(partition: ArchivedPartition, position: str) -> None:
        nonlocal read_bytes
        # Check only the volume files that stay in the archive. The other files, which a restore would
        # download to the brokers' disks, have already been verified by ``check_cut``.
        volumes = [volume for volume in partition.volumes if not volume.is_on_disk]
        for start in range(0, len(volumes), _CONCURRENT_VOLUMES):
            progress(f"{position}, {format_rounded_size(read_bytes)} read")
            batch = volumes[start : start + _CONCURRENT_VOLUMES]
            checks = (
                is_volume_intact(bucket, partition.topic_id, partition.index, volume) for volume in batch
            )
            for volume, is_intact in zip(batch, await asyncio.gather(*checks), strict=True):
                read_bytes += volume.length
                if not is_intact:
                    first = volume.base_offset
                    last = volume.end_offset - 1
                    problems.append(f"{partition!r} lacks the records at offsets {first} to {last}")

    archived = await ArchivedTopics.read(bucket, cut)
    topics = [topic for topic in (await _read_metadata(bucket, cut)).topics.values() if not topic.internal]
    partitions = [(topic, index) for topic in topics for index in range(len(topic.partitions))]
    for number, (topic, index) in enumerate(partitions, 1):
        try:
            partition = await archived.partition(topic, index, "read_uncommitted")
        except DamagedData as error:
            problems.append(f"the volumes of {topic.name}[{index}] were not checked: {error.message}")
        else:
            await check(partition, f"partition {number} of {len(partitions)}")
    return problems


async def plan_restore(bucket: Bucket, name: PointName, now_ms: int) -> RestorePlan:
    """Describe what restoring the whole cluster to a restore point would do.

    Raises:
        DataNotFound, ConfigError, DamagedData: The point cannot be restored.
    """
    point, cut = await resolve_point(bucket, name, now_ms)
    losses = await _find_losses(bucket, cut)
    last = await last_saved_cut(bucket) or cut
    try:
        changes = tuple(
            _describe_changes(await _read_metadata(bucket, last), await _read_metadata(bucket, cut))
        )
    except DamagedData as error:
        changes = (f"the changes of topics, users and ACLs are unknown: {error.message}",)

    # Find out whether the cluster was started again after it saved the snapshot ``last``. A start writes a
    # newer snapshot with the same cluster id. An interrupted restore also writes a newer snapshot, but with a
    # different cluster id.
    newest = await newest_readable_cut(bucket, "", last.number) or last
    has_restarted = newest.number > last.number and newest.cluster_id == last.cluster_id
    # A restore keeps the cluster's last state as a named point, to which the user can return (``undo``).
    return RestorePlan(
        point=point,
        changes=changes,
        problems=losses,
        undo=f"{BEFORE_RESTORE}-{last.number}",
        undo_time_ms=last.wall_ms,
        was_shut_down=last.kind == CLEAN_STOP and not has_restarted,
    )


async def _read_metadata(bucket: Bucket, cut: Cut) -> MetadataState:
    survey = CutSurvey(bucket)
    await survey.visit(cut)
    return survey.metadata


def _describe_changes(current: MetadataState, restored: MetadataState) -> Iterator[str]:
    """Yield a sentence for each topic, user, ACL and security setting that a restore would change."""
    # ``restored`` is the metadata of the restore point. What only ``restored`` has returns, and what only
    # ``current`` has is removed.
    for has, lacks, verb in ((restored, current, "returns"), (current, restored, "is removed")):
        for name, topic in sorted(has.topics.items()):
            if not topic.internal and name not in lacks.topics:
                yield f"topic {name} {verb}"
        for name in sorted(has.users.keys() - lacks.users.keys()):
            yield f"user {name} {verb}"
        for acl in sorted(has.acls.keys() - lacks.acls.keys()):
            yield f"ACL {verb}: {_describe_acl(acl)}"

    yield from _changed_passwords_and_settings(current, restored)


def _changed_passwords_and_settings(current: MetadataState, restored: MetadataState) -> Iterator[str]:
    for name in sorted(current.users.keys() & restored.users.keys()):
        if current.users[name] != restored.users[name]:
            yield f"user {name} gets the earlier password back"
    for name in sorted(current.security.keys() | restored.security.keys()):
        # Report only the setting's name, because its value may be a secret.
        if current.security.get(name) != restored.security.get(name):
            which = "earlier" if name in restored.security else "default"
            yield f"security setting {name} goes back to its {which} value"


def _describe_acl(acl: Acl) -> str:
    permission = acl.permission.name.lower()
    operation = acl.operation.name.lower()
    resource = acl.resource.name.lower()
    name = f"{acl.name}*" if acl.pattern is Pattern.PREFIXED else acl.name

    description = f"{permission} {acl.principal} {operation} on {resource} {name}"
    if acl.host != ANY_HOST:
        description += f" from {acl.host}"
    return description

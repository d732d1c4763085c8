"""Tests the invariant checker's own computations: quorums, overlapping configurations, what retention may
drop, and what a disk has synced. Also tests the map of damaged entries."""

from types import SimpleNamespace
from typing import Any

import pytest

from raftlog.config import TopicConfig
from raftlog.raft.types import ConfState, Entry
from raftlog.record.frame import FrameKind
from raftlog.state.partition import SetLogStart, encode_command
from simulator.checks.observed_state import Group, Member, Violation, is_quorum, overlap
from simulator.faults.damage_map import DamageMap, Extent
from simulator.swarm import Profile
from simulator.workloads.workload import Workload


@pytest.mark.parametrize(
    ("conf", "replicas", "enough"),
    [
        (ConfState((1, 2, 3)), (1, 2), True),
        (ConfState((1, 2, 3)), (1, 4), False),
        (ConfState((1, 2, 3, 4)), (1, 2), False),
        (ConfState((1, 2), learners=(3, 4)), (1, 3, 4), False),
        (ConfState((1, 2, 4), outgoing=(1, 2, 3)), (1, 2), True),
        (ConfState((1, 4, 5), outgoing=(1, 2, 3)), (1, 4), False),
        (ConfState((1, 4, 5), outgoing=(1, 2, 3)), (1, 2, 4), True),
    ],
)
def test_a_quorum_is_a_majority_of_each_half(
    conf: ConfState, replicas: tuple[int, ...], enough: bool
) -> None:
    assert is_quorum(conf, replicas) is enough


def test_only_overlapping_configurations_may_follow_one_another() -> None:
    one, other = ConfState((1, 2, 3)), ConfState((1, 2, 4))
    joint = ConfState((1, 2, 4), outgoing=(1, 2, 3))
    assert not overlap(one, other), "{1, 3} and {2, 4} are disjoint quorums"
    assert overlap(one, joint)
    assert overlap(joint, other)
    assert overlap(one, ConfState((1, 2, 3), learners=(4,)))
    assert not overlap(ConfState((1,)), ConfState((2,)))


def partition(**policy: Any) -> tuple[Group, list[Entry]]:
    """Return a group and its log: ten batches of 100 bytes, one second apart, followed by SetLogStart(5)."""
    group, entries, crc = Group("t/0", policy=TopicConfig(**policy)), [], 0
    for number in range(10):
        payload = number.to_bytes(8, "big") + bytes(92)
        entries.append(Entry.create(crc, FrameKind.BATCH, 1, number + 1, number * 1000, payload))
        crc = entries[-1].crc
    command = encode_command(SetLogStart(5))
    entries.append(Entry.create(crc, FrameKind.COMMAND, 1, 11, 10_000, command))
    for entry in entries:
        group.record_entry(entry, entry.leader_time_ms / 1000)
    return group, entries


@pytest.mark.parametrize(
    ("policy", "allowed"),
    [
        ({}, False),
        ({"retention_ms": 6_000}, True),  # the newest dropped batch is 6 seconds old
        ({"retention_ms": 6_001}, False),
        ({"retention_bytes": 690}, True),  # five batches of 138 bytes each remain
        ({"retention_bytes": 691}, False),
        ({"retention_bytes": 691, "retention_ms": 5_000}, True),
    ],
)
def test_retention_may_drop_only_what_the_settings_allow(policy: dict[str, int], allowed: bool) -> None:
    group, _ = partition(**policy)
    if allowed:
        group.log_start_moved(5)
        assert group.starts == [0, 5]
    else:
        with pytest.raises(Violation, match="retention"):
            group.log_start_moved(5)
    with pytest.raises(Violation, match="retention"):
        group.log_start_moved(7)  # the log has no SetLogStart(7)


def test_equal_index_and_term_imply_the_same_entry() -> None:
    group, entries = partition()
    with pytest.raises(Violation, match="log matching"):
        group.record_entry(Entry.create(1, FrameKind.NOOP, 1, entries[3].index, 0, b""), 0.0)
    group.record_entry(Entry.create(1, FrameKind.NOOP, 2, entries[3].index, 0, b""), 0.0)


def test_sync_tracking_accounts_for_later_syncs() -> None:
    member = Member(1, 0)
    disk: Any = SimpleNamespace(commits_done=0, commits_written=1, commits_marked=-1)
    member.unsynced.extend([[1, 5], [2, 9]])
    member.settle(disk)
    assert (member.durable, member.sync_floor) == (0, 0)
    disk.commits_done = 1
    member.settle(disk)
    assert (member.durable, member.sync_floor) == (5, 0), (
        "sync_floor should stay 0 until a later disk commit records that commit 1 was synced"
    )
    disk.commits_done = 2
    member.settle(disk)
    assert (member.durable, member.sync_floor) == (9, 0), (
        "commit 2 began before commit 1 was synced, so it cannot raise the sync floor"
    )
    disk.commits_marked = 1
    member.settle(disk)
    assert (member.durable, member.sync_floor) == (9, 5)
    member.cut(3)
    assert (member.durable, member.sync_floor) == (3, 3)
    loose = Member(2, 0, flushes_by_interval=True)
    loose.unsynced.append([1, 5])
    disk.commits_done = 0
    loose.settle(disk)
    assert loose.durable == 5


@pytest.mark.slow
def test_damage_map_leaves_one_good_copy_of_every_entry() -> None:
    workload = Workload(
        Profile(4, partitions=1, weights={"connection reset": 1.0}, fault_count=2, large_values=0.3)
    )
    try:
        workload.run()
        atlas = DamageMap(workload.cluster, set())
        files = {
            broker_id: next(
                extent
                for extent in atlas.extents(broker_id)
                # skip the metadata replica
                if extent.path.endswith(".seg") and len(extent.path.split("/")[1]) == 4
            )
            for broker_id in workload.cluster.disks
        }
        first = {broker_id: Extent(broker_id, file.path, 100, 101) for broker_id, file in files.items()}
        for broker_id in (0, 1):
            assert atlas.may_damage(first[broker_id])
            atlas.mark_damaged(first[broker_id])
        assert not atlas.may_damage(first[2]), "the last good copy must not be damaged"
        assert not atlas.may_lose(2)
        assert atlas.may_lose(0)
        assert atlas.damaged_brokers == {0, 1}
        behind = Extent(2, files[2].path, files[2].end - 1, files[2].end)
        assert atlas.may_damage(behind), (
            "damaging the last entry should be allowed: its other copies are intact"
        )
    finally:
        workload.close()

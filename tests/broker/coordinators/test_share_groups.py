"""Membership of share groups, which the coordinator keeps only in memory."""

import pytest

from raftlog.broker.coordinators.group_offsets import GroupRefusal
from raftlog.broker.coordinators.group_update import TopicView
from raftlog.broker.coordinators.share_groups import MEMBERS_MAX, PARTITIONS_MAX, ShareGroups, ShareHeartbeat
from raftlog.state.groups import Assignment

TOPICS = {"few": (b"few", 3), "many": (b"many", 200), "others": (b"others", 100)}


class Coordinator:
    """A coordinator of share groups, with a clock that the test sets."""

    def __init__(self) -> None:
        self.groups, self.now_ms, self.topics = ShareGroups(), 0, dict(TOPICS)
        self._version = 1

    def change(self, name: str, partitions: int) -> None:
        self.topics[name] = (name.encode(), partitions)
        self._version += 1

    def hear(self, member: str, epoch: int, *topics: str, group: str = "g") -> tuple[int, Assignment | None]:
        said = ShareHeartbeat(group, member, epoch, topics or None, None, "client", "host", 45_000)
        return self.groups.heartbeat(said, self.now_ms, TopicView(self._version, self.topics.get))

    def refusal(self, member: str, epoch: int, *topics: str) -> str:
        with pytest.raises(GroupRefusal) as caught:
            self.hear(member, epoch, *topics)
        return str(caught.value.reason)


def test_each_member_gets_all_partitions() -> None:
    made = Coordinator()
    assert made.hear("ann", 0, "few") == (1, {b"few": (0, 1, 2)})
    assert made.hear("ann", 1) == (1, None)
    assert made.hear("bob", 0, "few", "missing") == (2, {b"few": (0, 1, 2)})
    assert made.hear("ann", 1) == (2, None)
    made.change("few", 4)
    assert made.hear("ann", 2) == (3, {b"few": (0, 1, 2, 3)})
    assert made.hear("ann", 2) == (3, None), (
        "the previous epoch should be accepted, because the response may have been lost"
    )
    made.change("unrelated", 1)
    assert made.hear("ann", 3) == (3, None)


def test_members_of_large_topics_get_subsets_that_cover_all_partitions() -> None:
    made = Coordinator()
    made.hear("ann", 0, "few")
    for member in ("bob", "cid", "dan"):
        made.hear(member, 0, "many", "others", "few")
    found = [made.hear(member, 0, "many", "others", "few")[1] or {} for member in ("bob", "cid", "dan")]
    for name, count in (("many", 200), ("others", 100), ("few", 3)):
        assert {each for assigned in found for each in assigned[name.encode()]} == set(range(count))
    assert all(sum(map(len, assigned.values())) <= 2 * PARTITIONS_MAX for assigned in found)


def test_share_group_epochs_and_sessions_are_tracked() -> None:
    made = Coordinator()
    assert made.refusal("ann", 1) == made.refusal("ann", -1) == "unknown_member_id"
    made.hear("ann", 0, "few")
    assert made.refusal("ann", 7) == "fenced_member_epoch"
    made.now_ms = 44_000
    made.hear("bob", 0, "few")
    made.now_ms = 46_000
    assert made.refusal("ann", 1) == "unknown_member_id", "the member's session should have expired"
    group = made.groups.find("g", made.now_ms)
    assert group is not None
    assert list(group.members) == ["bob"]
    assert made.hear("bob", -1) == (-1, None)
    assert made.groups.names(made.now_ms) == []


def test_group_size_is_limited() -> None:
    made = Coordinator()
    for number in range(MEMBERS_MAX):
        made.hear(f"{number}", 0, "few")
    assert made.refusal("one more", 0, "few") == "group_max_size_reached"
    made.hear("0", -1)
    made.hear("one more", 0, "few")

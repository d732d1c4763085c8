"""A Hypothesis state machine in which a small group changes its configuration at random while messages are
lost.

``raft_cluster.Checker`` checks Raft's safety properties after every step. This module adds the guarantees of
joint consensus (thesis section 4.3), which it defines independently of the core's code.
"""

import itertools
from contextlib import suppress

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from raftlog.errors import Busy, ConfigError
from raftlog.raft.confstack import decode_conf
from raftlog.raft.raw_node import RawNode
from raftlog.raft.types import AppendRequest, AppendResponse, ConfState, Role
from raftlog.record.frame import FrameKind
from tests.raft.raft_cluster import Cluster

pytestmark = pytest.mark.slow

REPLICAS = st.integers(1, 5)
VOTERS = [frozenset(some) for some in ((1, 4, 5), (1, 2, 3), (4, 5), (2, 3), (1, 2), (4,), (1, 2, 3, 4, 5))]
"""The sets of voters to change to. Most pairs of them have disjoint majorities."""


def deciding(conf: ConfState) -> list[frozenset[int]]:
    """Return all quorums: the sets that contain a majority of both the new and the outgoing voters."""
    halves = [set(half) for half in (conf.voters, conf.outgoing) if half]
    voters = sorted(set().union(*halves))
    return [
        frozenset(some)
        for size in range(1, len(voters) + 1)
        for some in itertools.combinations(voters, size)
        if all(2 * len(half & set(some)) > len(half) for half in halves)
    ]


class Membership(RuleBasedStateMachine):
    """Changes the configuration of a group that starts with three voters and two learners."""

    def __init__(self) -> None:
        super().__init__()
        self.group = Cluster(3, learners=(4, 5), append_bytes_max=200)
        self.group.elect(1)
        self.commit = 1
        """The highest commit index that any replica has had."""
        self.met: set[tuple[ConfState, ConfState]] = set()

    # -- actions

    @rule(
        voters=st.sampled_from(VOTERS),
        outside=st.frozensets(REPLICAS, max_size=1),
        lost=st.sampled_from([None, AppendRequest, AppendResponse]),
    )
    def change(self, voters: frozenset[int], outside: frozenset[int], lost: type | None) -> None:
        """Have each leader propose these voters, with all other replicas except ``outside`` as learners.

        A replica that is not a member yet becomes a learner instead of a voter. The group then settles while
        messages of the type ``lost`` are dropped.
        """
        for node in self.leaders():
            known = voters & node.conf.members
            learners = frozenset(self.group.nodes) - known - outside
            before = (node.last_index, node.conf, node.conf_settled, node.commit)
            try:
                entry = node.propose_conf(known, learners, self.group.now)
            except Busy, ConfigError:
                assert (node.last_index, node.conf, node.conf_settled, node.commit) == before
            else:
                assert before[2], "a change was accepted while another was in progress"
                assert node.conf == decode_conf(entry.payload), (
                    "a configuration should take effect as soon as it is appended"
                )
                self.settle(lost)

    @rule(lost=st.sampled_from([None, None, AppendRequest, AppendResponse]))
    def settle(self, lost: type | None) -> None:
        self.group.settle(only=lambda message: type(message) is not lost)

    @rule(replicas=st.sets(REPLICAS, min_size=1), count=st.integers(1, 6))
    def go_on(self, replicas: set[int], count: int) -> None:
        """Process a part of the pending Readys, messages and syncs."""
        for replica in sorted(replicas):
            self.group.take_ready(replica)
        for _ in range(min(count, len(self.group.wire))):
            self.group.deliver(self.group.wire.popleft())
        for replica in sorted(replicas):
            self.group.sync(replica, 1)

    @precondition(lambda self: not self.group.cut_links)
    @rule(others=st.sampled_from([{2, 3}, {4, 5}, {4}, set()]))
    def cut_off(self, others: set[int]) -> None:
        """Isolate the leaders, together with ``others``, from the rest of the group."""
        self.group.isolate(*{*others, *(node.id for node in self.leaders())})

    @precondition(lambda self: self.group.cut_links)
    @rule()
    def fail_over(self) -> None:
        """Notify the replicas that are cut off from a leader, and give them time to elect another."""
        for node in self.leaders():
            for peer in self.group.nodes.values():
                if (node.id, peer.id) in self.group.cut_links and peer.id not in self.group.down:
                    peer.peer_lost(node.id, self.group.now)
        self.group.advance(1200)

    @precondition(lambda self: not self.group.down)
    @rule(replica=REPLICAS)
    def crash(self, replica: int) -> None:
        self.group.crash(replica)

    @precondition(lambda self: self.group.cut_links or self.group.down)
    @rule(ms=st.sampled_from([0, 2500]))
    def heal(self, ms: int) -> None:
        self.group.heal()
        for replica in sorted(self.group.down):
            self.group.start(replica)
        self.group.advance(ms)

    @rule(ms=st.sampled_from([100, 2500]))
    def advance(self, ms: int) -> None:
        self.group.advance(ms)

    @rule(replica=REPLICAS)
    def drop_prefix(self, replica: int) -> None:
        if replica not in self.group.down:
            self.group.drop_prefix(replica)

    @rule()
    def propose(self) -> None:
        for node in self.leaders():
            with suppress(Busy):
                self.group.propose(node.id, b"x")

    def leaders(self) -> list[RawNode]:
        nodes = self.group.nodes.values()
        return [node for node in nodes if node.role is Role.LEADER and node.id not in self.group.down]

    # -- invariants

    @invariant()
    def one_change_is_pending(self) -> None:
        """Check that each log has at most one uncommitted configuration, and that the quorums of consecutive
        configurations always intersect.
        """
        self.commit = max(self.commit, *(node.commit for node in self.group.nodes.values()))
        for replica, node in self.group.nodes.items():
            if replica in self.group.down:
                continue
            log = self.group.log_of(replica)
            confs = [
                (entry.index, decode_conf(entry.payload)) for entry in log if entry.kind == FrameKind.CONF
            ]
            assert sum(index > self.commit for index, _ in confs) <= 1, (replica, confs, self.commit)
            chain = [node.conf_at(node.first_index - 1), *(conf for _, conf in confs)]
            assert node.conf == chain[-1]
            for pair in itertools.pairwise(chain):
                if pair not in self.met:
                    assert all(a & b for a in deciding(pair[0]) for b in deciding(pair[1])), pair
                    self.met.add(pair)

    @invariant()
    def a_joint_phase_is_left_by_its_leader(self) -> None:
        """Check that a leader leaves a joint configuration as soon as it has committed it."""
        for node in self.leaders():
            assert not node.conf.is_joint or not self.holds_committed(node)

    def holds_committed(self, node: RawNode) -> bool:
        confs = [entry.index for entry in self.group.log_of(node.id) if entry.kind == FrameKind.CONF]
        return bool(confs) and node.commit >= confs[-1]

    def teardown(self) -> None:
        """End all faults, and check that a leader completes the pending change and replicates it to all
        members.
        """
        group = self.group
        self.heal(0)
        for _ in range(20):
            group.advance(1000)
            if any(node.serving and node.conf_settled for node in group.nodes.values()):
                break
        leader = group.leader()
        assert leader.serving
        assert leader.conf_settled
        last = group.propose(leader.id, b"last")[0]
        group.advance(1000)
        assert all(group.nodes[member].applied == last.index for member in leader.conf.members)
        assert all(group.nodes[member].conf == leader.conf for member in leader.conf.members)


Membership.TestCase.settings = settings(
    max_examples=100,
    stateful_step_count=30,
    deadline=None,
    derandomize=True,
    suppress_health_check=[HealthCheck.too_slow],
)
TestMembership = Membership.TestCase

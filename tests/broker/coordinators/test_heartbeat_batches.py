"""The heartbeats that a coordinator receives in one turn are decided together."""

import random
from functools import partial

import pytest

from raftlog.broker.coordinators.heartbeat_steps import LEAVE_STATIC_EPOCH, Heartbeat, OwnedPartitions
from raftlog.config import BrokerConfig
from raftlog.errors import ConfigError, LeadershipLost, NotLeader, StaleMember
from raftlog.net.rpc_groups import JOIN_EPOCH, LEAVE_EPOCH
from raftlog.state.command import CommandCodec
from raftlog.state.groups import keys_of
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import TOPIC
from tests.broker.coordinators.coordination_kit import GROUP, CoordinatedWorld
from tests.broker.coordinators.group_world import Consumer, World

NOTHING_OWNED = OwnedPartitions(frozenset())


class Turn:
    """Passes heartbeats to a coordinator in one callback, and collects their outcomes in the same order."""

    def __init__(self, world):
        self.world = world
        self.broker_id = world.leader_at(world.group_place)
        self.replica = world.group_replica(self.broker_id)
        self.outcomes = []
        self._steps = []

    def beat(self, member, epoch=JOIN_EPOCH, revision=0, *, connection=None, instance_id=None, **options):
        request = self.world.heartbeat_request(member, epoch, revision, **options)
        done = partial(self._done, len(self.outcomes))
        self.outcomes.append(None)
        owned = None if instance_id is None else NOTHING_OWNED
        self.then(partial(self.replica.heartbeat, request, "host", connection, done, owned, instance_id))

    def then(self, step):
        self._steps.append(step)

    def _done(self, position, response, error):
        assert self.outcomes[position] is None
        self.outcomes[position] = error or response

    def run(self, seconds=0.1):
        """Run the steps, and return the number of entries that the coordinator has logged for them."""
        last_index = self.replica.log.last_index
        steps, self._steps = self._steps, []

        async def in_one_callback():
            for step in steps:
                step()

        self.world.cluster.run(in_one_callback(), node=broker_name(self.broker_id))
        self.world.pass_time(seconds)
        return self.replica.log.last_index - last_index

    @property
    def group(self):
        return self.replica.machine.groups[GROUP]


@pytest.fixture
def turn():
    with CoordinatedWorld(3, partitions=6, config=BrokerConfig(internal_partitions=1)) as world:
        yield Turn(world)


def test_joins_and_leaves_of_a_turn_make_one_epoch_and_one_entry(turn):
    for name in "abc":
        turn.beat(name)
    assert (turn.run(), turn.group.epoch) == (1, 1)
    assert [len(list(keys_of(each.assigned))) for each in turn.outcomes] == [2, 2, 2]

    turn.beat("a", LEAVE_EPOCH)
    turn.beat("d")
    turn.beat("b", LEAVE_EPOCH)
    turn.beat("e")
    assert (turn.run(), turn.group.epoch, list(turn.group.members)) == (1, 2, ["c", "d", "e"])
    assert all(member.assigned == member.target for member in turn.group.members.values())


def test_a_rejected_heartbeat_does_not_affect_the_others(turn):
    turn.beat("stale", epoch=5)
    turn.beat("a")
    turn.beat("bad pattern", topics=("re2:(",))
    turn.beat("bad static", instance_id="i", session_timeout_ms=0)
    turn.beat("b")
    assert turn.run() == 1

    stale, first, bad_pattern, bad_static, second = turn.outcomes
    assert isinstance(stale, StaleMember)
    assert isinstance(bad_pattern, ConfigError)
    assert isinstance(bad_static, ConfigError)
    assert (first.member_epoch, second.member_epoch) == (1, 1)
    assert (list(turn.group.members), turn.replica.machine.static) == (["a", "b"], {})


def test_the_heartbeats_of_one_member_keep_their_order(turn):
    turn.beat("a")
    turn.beat("a", LEAVE_EPOCH)
    turn.beat("b", LEAVE_EPOCH)
    turn.beat("b")
    turn.run()
    assert list(turn.group.members) == ["b"]
    assert None not in turn.outcomes


def test_static_members_restart_together_without_a_rebalance(turn):
    for name in "abc":
        turn.beat(name, instance_id=name)
    assert turn.run() == 1
    before = {name: member.assigned for name, member in turn.group.members.items()}

    for name in "abc":
        turn.beat(name, LEAVE_STATIC_EPOCH, instance_id=name)
    for name in "abc":
        turn.beat(f"new {name}", instance_id=name)
    turn.beat("impostor", instance_id="a")
    assert (turn.run(), turn.group.epoch) == (2, 1)
    assert {name: turn.group.members[f"new {name}"].assigned for name in "abc"} == before
    assert turn.outcomes[-1].reason == "unreleased_instance_id"


def test_an_instance_id_is_free_after_its_member_has_left_in_the_same_turn(turn):
    turn.beat("old", instance_id="i")
    turn.run()
    turn.beat("old", LEAVE_EPOCH)
    turn.beat("new", instance_id="i")
    assert turn.run() == 1
    assert turn.replica.machine.static[GROUP]["i"].member_id == "new"


def test_no_response_precedes_the_commit(turn):
    turn.world.isolate(turn.broker_id)
    turn.beat("a")
    turn.beat("stale", epoch=5)
    turn.beat("b")
    assert (turn.run(), turn.outcomes) == (1, [None] * 3)

    turn.world.until(lambda: None not in turn.outcomes)
    assert all(isinstance(each, LeadershipLost) for each in turn.outcomes)


def test_queued_heartbeats_fail_if_the_leadership_ends_before_their_decision(turn):
    turn.world.loop.on_step = None  # The simulator's invariants forbid a replica to go out of service.
    turn.beat("a")
    turn.beat("b")
    turn.then(partial(turn.replica.retire, NotLeader("out of service")))
    assert turn.run() == 0
    assert all(isinstance(each, NotLeader) for each in turn.outcomes)


@pytest.mark.parametrize("heartbeats", [1, 3], ids=["in the next batch", "in a later batch"])
def test_a_connection_that_breaks_before_the_decision_shortens_the_session(turn, heartbeats):
    for _ in range(heartbeats):
        turn.beat("a", connection="broken")
    turn.beat("b", connection="intact")
    turn.then(partial(turn.replica.connection_lost, "broken"))
    turn.run(seconds=2.0)
    assert list(turn.group.members) == ["b"]


def test_only_a_heartbeat_that_arrives_after_a_roll_call_answers_it(turn):
    for name in ("before", "reader", "after"):
        turn.beat(name)
    turn.run()

    turn.beat("before", 1, 1, wait_ms=3000)
    turn.beat("reader", 1, 1, roll_call=1)
    turn.beat("after", 1, 1, wait_ms=3000)
    turn.run()
    before, reader, after = turn.outcomes[3:]
    assert [owner.member_id for owner in reader.silent_owners] == ["before"]
    assert (before is not None, after) == (True, None), "only the silent member is woken"


@pytest.mark.parametrize(
    "seed", [*range(10), *(pytest.param(n, marks=pytest.mark.slow) for n in range(10, 200))]
)
def test_random_batches_never_give_a_partition_to_two_members(seed):
    """Members join, leave, change topics, lose responses and repeat old requests, all in the same batches."""
    rng = random.Random(seed)
    world = World(t=7, u=3)
    subscriptions = [("t",), ("u",), ("t", "u")]
    consumers = []
    sent = {}
    for number in range(40):
        consumers += [
            Consumer(f"{number}.{n}", rng.choice(subscriptions)) for n in range(rng.choice([0, 0, 1, 3]))
        ]
        if rng.random() < 0.1:
            world.grow("t", world.topics["t"][1] + 1)

        batch = []
        for consumer in rng.sample(consumers, rng.randint(0, len(consumers))):
            earlier = sent.setdefault(consumer, [])
            if earlier and rng.random() < 0.15:
                batch.append((None, rng.choice(earlier)))
                continue
            if rng.random() < 0.1:
                consumer.epoch = LEAVE_EPOCH
                consumer.reads.clear()
            elif rng.random() < 0.05:
                consumer.topics = rng.choice(subscriptions)
            earlier.append(consumer.request())
            batch.append((consumer, earlier[-1]))
        if not batch:
            continue

        heartbeats = [Heartbeat(request) for _, request in batch]
        decision = world.coordinator.decide(world.staged, heartbeats, world.now_ms, world.view)
        world.log(*decision.commands)
        for (consumer, request), verdict in zip(batch, decision.answer, strict=True):
            if consumer is None:
                continue
            assert not isinstance(verdict.answer, Exception), (request, verdict)
            if request.member_epoch == LEAVE_EPOCH or rng.random() < 0.85:
                consumer.answered(verdict.answer, lets_go=rng.random() < 0.6)

        consumers = [consumer for consumer in consumers if not consumer.is_out]
        read = [key for consumer in consumers for key in consumer.reads]
        assert len(read) == len(set(read))

    # Without further faults, the members end up reading every partition of their topics.
    for consumer in consumers * 2:
        assert world.heartbeat(consumer)
    world.settle(*consumers)
    topics = {name for consumer in consumers for name in consumer.topics}
    assert sum(len(consumer.reads) for consumer in consumers) == sum(world.topics[name][1] for name in topics)


def test_a_rebalance_does_not_log_the_subscriptions_that_stay(turn, monkeypatch):
    """Together, the subscriptions of a large group would not fit into one log entry."""
    topics = tuple(sorted((TOPIC, *(f"{number:03}".ljust(200, "x") for number in range(50)))))
    for name in "abcde":
        turn.beat(name, topics=topics)
    turn.run()
    for name, joined in zip("abcde", list(turn.outcomes), strict=True):
        turn.beat(name, joined.member_epoch, joined.revision, topics=topics, wait_ms=60_000)
    turn.run()
    assert turn.outcomes[5:] == [None] * 5

    sizes = []
    encode = CommandCodec.encode

    def measure(codec, command):
        sizes.append(len(payload := encode(codec, command)))
        return payload

    monkeypatch.setattr(CommandCodec, "encode", measure)
    turn.beat("f")
    turn.run()
    assert None not in turn.outcomes
    assert 0 < max(sizes) < sum(map(len, topics))
    assert [turn.group.members[name].topics for name in "abcdef"] == [topics] * 5 + [(TOPIC,)]

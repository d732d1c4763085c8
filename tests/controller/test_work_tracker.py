"""Tests that the controller's incrementally updated state equals the result of a full scan."""

import dataclasses
import random

import pytest

from raftlog.controller import work_tracker as agenda_module
from raftlog.controller.reconcile import Policy, broker_states, decide, find_work, plan_moves
from raftlog.controller.work_tracker import WorkTracker
from raftlog.state.metadata import MetadataState
from raftlog.state.metadata_commands import (
    AddPartitions,
    AlterPartition,
    CompletePartition,
    CreateTopic,
    DeleteTopic,
    SetReplication,
)
from tests.controller.controller_kit import TOPIC_ID, drain, image, seen

POLICY = Policy(replace_after_ms=0, brokers=0)


def reconcile_pass(agenda, state, running=None, now_ms=0, size=0):
    """Update ``agenda``, the controller's pending work, as one reconcile pass does. Return the observed
    cluster state, and whether a new plan was computed.
    """
    observed = seen(state, running, size=size)
    agenda.update_metadata(state)
    hosts = {
        one: host
        for topic in state.topics.values()
        for each in topic.partitions
        for one, host in each.members
    }
    for broker_id in state.brokers:
        agenda.record_report(
            broker_id, [row for row in observed.led.values() if hosts[row.replica_id] == broker_id]
        )
    states = broker_states(state, observed, now_ms, POLICY)
    is_planned = agenda.needs_plan(state, states, now_ms)
    if is_planned:
        agenda.set_plan(plan_moves(state, observed, states), state.copy(), states, now_ms)
    return observed, is_planned


def change_something(state, rng):
    topic = rng.choice(list(state.topics.values()))
    index = rng.randrange(len(topic.partitions))
    partition, holders = topic.partitions[index], rng.sample(range(8), 3)
    known = {broker_id: replica_id for replica_id, broker_id in partition.members}
    commands = [
        CreateTopic(f"t{rng.randrange(4)}", rng.randbytes(16), {}, False, [holders]),
        AddPartitions(topic.topic_id, len(topic.partitions), [holders]),
        AlterPartition(0, topic.topic_id, index, [(each, known.get(each, 0)) for each in holders]),
        CompletePartition(topic.topic_id, index, partition.version),
        *([DeleteTopic(topic.name, topic.topic_id)] if len(state.topics) > 1 else []),
    ]
    state._apply_command(rng.choice(commands))


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("seed", range(10))
def test_incremental_state_equals_a_full_scan(seed):
    rng, state, agenda = random.Random(seed), image(8, (0, 1, 2)), WorkTracker()
    for step in range(60):
        for _ in range(rng.randrange(4)):
            change_something(state, rng)
        if rng.random() < 0.1:
            state = MetadataState.restore(state.snapshot())
        observed, _ = reconcile_pass(
            agenda, state, rng.sample(range(8), rng.choice([8, 8, 6])), step * 10_000
        )
        whole = find_work(state, observed, broker_states(state, observed, 0, POLICY))
        work = agenda.work()
        assert (work.moves, set(work.unconverged), work.replicas_by_broker) == (
            whole.moves,
            set(whole.unconverged),
            whole.replicas_by_broker,
        )
        assert agenda.led() == observed.led


def large():
    return image(10, *(tuple((each + more) % 10 for more in range(3)) for each in range(1000)))


def test_only_changed_partitions_are_examined(monkeypatch):
    state, agenda, looked_at = large(), WorkTracker(), []
    reconcile_pass(agenda, state)
    agenda.work()
    real = agenda_module.is_converged
    monkeypatch.setattr(
        agenda_module, "is_converged", lambda *given: looked_at.append(given[0]) or real(*given)
    )
    state._apply_command(CompletePartition(TOPIC_ID, 7, 1))
    assert not reconcile_pass(agenda, state, now_ms=500, size=1 << 30)[1]
    assert agenda.work().unconverged == []
    assert looked_at == [state.partition(TOPIC_ID, 7)]
    assert [reconcile_pass(agenda, state, now_ms=at_ms, size=1 << 30)[1] for at_ms in (1500, 2000, 9000)] == [
        False,
        True,
        False,
    ]


@pytest.mark.slow
def test_a_lost_broker_triggers_a_plan_immediately_and_it_is_carried_out():
    state, agenda = large(), WorkTracker()
    state.next_replica_id = 100_000
    reconcile_pass(agenda, state)
    drain(state, 3)
    plans = 0
    for _ in range(20):
        observed, is_planned = reconcile_pass(agenda, state, now_ms=1)
        plans += is_planned
        for action in decide(state, observed, 1, POLICY, agenda.work()):
            altered = state._apply_command(AlterPartition(0, TOPIC_ID, action.index, list(action.replicas)))
            state._apply_command(CompletePartition(TOPIC_ID, action.index, altered.version))
    assert not list(state.replicas_on(3))
    assert 2 <= plans <= 3, "plans should be computed only when the drain begins and when a plan is finished"


def test_a_plan_ends_when_the_user_undoes_a_lower_replication_factor():
    state, agenda = large(), WorkTracker()
    for factor, moves in ((2, 1000), (3, 0)):
        state._apply_command(SetReplication(TOPIC_ID, factor))
        reconcile_pass(agenda, state)
        assert len(agenda.work().moves) == moves


def test_an_observation_is_immutable():
    state, agenda = large(), WorkTracker()
    observed, _ = reconcile_pass(agenda, state)
    before = dataclasses.replace(observed, led=agenda.led())
    reconcile_pass(agenda, state, range(9))
    assert before == observed

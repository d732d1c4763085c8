"""Nothing expires early because clocks are wrong or the whole cluster was stopped (see
``raftlog.raft.log_time``).
"""

from collections.abc import Callable

import pytest

from raftlog.broker.replication import replica as replica_module
from raftlog.config import DAY_MS, BrokerConfig
from raftlog.net.rpc_records import ProducePartition, ProduceRequest
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import batch
from tests.broker.coordinators.coordination_kit import CoordinatedWorld

SMALL = BrokerConfig(internal_partitions=1, election_timeout_ms=5_000, heartbeat_ms=500)
HOUSEKEEPING_S = 11.0
"""Every leader runs its expiry check at least twice within this time."""


def shift(world: CoordinatedWorld, days: float) -> None:
    """Move the wall clocks of all brokers by ``days``."""
    for broker_id in world.cluster.disks:
        world.loop.adjust_clock(broker_name(broker_id), jump_ms=days * DAY_MS)


def lead_anew(world: CoordinatedWorld) -> None:
    """Restart the brokers one after another, so that every partition changes its leader."""
    for broker_id in list(world.cluster.brokers):
        world.cluster.stop_broker(broker_id)
        world.cluster.start_broker(broker_id)
        world.cluster.exchange_addresses()
        world.pass_time(HOUSEKEEPING_S)


def rest(world: CoordinatedWorld, days: float) -> None:
    """Stop all brokers for ``days`` days, and restart them."""
    brokers = list(world.cluster.brokers)
    for broker_id in brokers:
        world.cluster.stop_broker(broker_id)
    world.pass_time(days * DAY_MS / 1000)
    for broker_id in brokers:
        world.cluster.start_broker(broker_id)
    world.cluster.exchange_addresses()
    world.pass_time(HOUSEKEEPING_S)


def wrong_for_a_moment(world: CoordinatedWorld) -> None:
    shift(world, 10)
    world.pass_time(HOUSEKEEPING_S)
    world.commit(1, partition=1)  # Append an entry while the clocks are wrong.
    shift(world, -10)


def behind_since_the_start(world: CoordinatedWorld) -> None:
    """Move all clocks forward by 400 days, as if they had been behind from the start and were now
    corrected.
    """
    shift(world, 400)


def set_right_while_nothing_ran(world: CoordinatedWorld) -> None:
    shift(world, 400)
    rest(world, 0.001)


def at_rest(world: CoordinatedWorld) -> None:
    rest(world, 8)


@pytest.mark.slow
@pytest.mark.parametrize(
    "happens", [wrong_for_a_moment, behind_since_the_start, set_right_while_nothing_ran, at_rest]
)
def test_recent_data_does_not_expire_because_of_a_wrong_clock(
    happens: Callable[[CoordinatedWorld], None],
) -> None:
    with CoordinatedWorld(partitions=2, topic_config={"retention_ms": 7 * DAY_MS}, config=SMALL) as world:
        place = (world.topic_id, 0)
        request = ProduceRequest([ProducePartition(*place)])
        data = batch(b"once", producer=77, epoch=0, sequence=0)
        first = world.seek(place, request, (data,))[0].batches[0].base_offset
        world.commit(500)
        world.init()
        world.pass_time(HOUSEKEEPING_S)
        happens(world)
        lead_anew(world)
        assert world.read() == [b"once"]
        assert world.seek(place, request, (data,))[0].batches[0].base_offset == first, (
            "the producer should still be known, so the batch should be a duplicate"
        )
        assert world.offsets()[0] == 500
        assert world.transaction().state == "empty"


def test_log_time_advances_when_a_clock_is_set_back() -> None:
    with CoordinatedWorld(1, topic_config={"retention_ms": 20_000}, config=SMALL) as world:
        world.seek((world.topic_id, 0), ProduceRequest([ProducePartition(world.topic_id, 0)]), (batch(b"a"),))
        shift(world, -1)
        world.pass_time(19)
        assert world.read() == [b"a"]
        world.pass_time(1 + HOUSEKEEPING_S)
        assert world.replica(world.leader()).machine.log_start == 1


@pytest.mark.slow
def test_records_expire_despite_repeated_restarts_of_all_brokers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Records expire by log time, a clock that is stored in log entries. No client writes here, so the leader
    must append entries periodically, or each restart would lose the time that has passed.
    """
    monkeypatch.setattr(replica_module, "LOG_TIME_APPEND_INTERVAL_MS", 5_000)
    with CoordinatedWorld(1, topic_config={"retention_ms": 60_000}, config=SMALL) as world:
        world.seek((world.topic_id, 0), ProduceRequest([ProducePartition(world.topic_id, 0)]), (batch(b"a"),))
        starts = []
        for _ in range(8):
            rest(world, 1)
            world.pass_time(10)
            starts.append(world.replica(world.leader()).machine.log_start)
        assert starts[:2] == [0, 0], "no record should expire before the brokers have run for a minute"
        assert starts[-1] == 1
        applied = world.replica(world.leader()).node.applied
        world.pass_time(30)
        assert world.replica(world.leader()).node.applied == applied, (
            "the leader should stop logging the time once nothing can expire"
        )

"""When two processes run as the same broker, the newer one fences the older one, whatever the older one is
doing.
"""

import pytest

from raftlog.broker.broker import Broker, BrokerPlace
from raftlog.broker.start import start_broker
from raftlog.errors import StaleIncarnation
from simulator.environment.sim_cluster import PORT, broker_name
from tests.broker.host_kit import Host
from tests.broker.replication.replication_kit import Writer, check_records

SECOND = "second"


def start_second(host: Host, broker_id: int) -> Broker:
    """Start a second process of the broker on another machine, with a copy of its current data."""
    cluster = host.cluster
    start = start_broker(
        cluster.runtime(SECOND, SECOND),
        cluster.disks[broker_id].copy(),
        config=cluster.config,
        place=BrokerPlace(host=SECOND, port=PORT, node_id=SECOND),
        storage=cluster.storage,
    )
    return cluster.run(start, node=SECOND)


@pytest.mark.quick_cases("1")
@pytest.mark.parametrize("seed", range(4))
def test_a_leader_with_writes_in_flight_is_fenced_by_its_new_incarnation(seed: int) -> None:
    host = Host(30 + seed)
    writer = Writer(host)
    host.wait(lambda: writer.sent > 30)
    broker_id = host.leader_id
    assert broker_id is not None
    older = host.leader
    for other in host.followers():
        host.cluster.network.cut(broker_name(broker_id), broker_name(other), both=True)
    host.wait(lambda: older.node.last_index > older.node.commit)
    # Disable the simulator's invariant checks, which assume one process for each broker.
    host.loop.on_step = None
    second = start_second(host, broker_id)
    assert second.identity.incarnation == host.cluster.brokers[broker_id].identity.incarnation + 1
    sent = writer.sent
    host.wait(lambda: writer.sent > sent + 20)  # Writes continue without the older process.
    host.cluster.network.heal()
    ended = host.cluster.brokers[broker_id].failed
    host.wait(ended.done)
    assert isinstance(ended.result(), StaleIncarnation)
    assert older.staged is None
    count = writer.stop()
    del host.cluster.brokers[broker_id]
    newer = next(replica for replica in second.replicas if replica.replica_id == older.replica_id)
    host.wait(lambda: newer.node.applied == newer.node.last_index and newer.node.commit >= older.node.commit)
    check_records(host, count)
    host.close()


@pytest.mark.slow
def test_the_older_incarnation_is_fenced_even_without_a_network_partition() -> None:
    host = Host(40)
    writer = Writer(host)
    host.wait(lambda: writer.sent > 30)
    broker_id = host.leader_id
    assert broker_id is not None
    older = host.leader
    host.loop.on_step = None
    start_second(host, broker_id)
    ended = host.cluster.brokers[broker_id].failed
    host.wait(ended.done)
    assert older.fault is not None
    sent = writer.sent
    host.wait(lambda: writer.sent > sent + 20)
    count = writer.stop()
    del host.cluster.brokers[broker_id]
    check_records(host, count)
    host.close()

"""When a power failure loses more entries on some replicas than on others, the group continues with the
entries that a majority has.
"""

import pytest

from raftlog.client.admin.groups import GroupAdmin
from raftlog.client.admin.health import judge
from raftlog.client.admin.sync_methods import AllMethods
from raftlog.client.admin.topics import Admin
from raftlog.client.producer.core import ProducerCore
from raftlog.config import ProducerConfig
from raftlog.errors import DeliveryTimeout, RequestTimeout
from raftlog.record.gap import GAP_OFFSETS
from simulator.environment.disk import CrashMode
from simulator.environment.sim_cluster import broker_name
from tests.broker.host_kit import TOPIC, Host


@pytest.mark.slow_cases("it is shorter")
@pytest.mark.parametrize("fresh", [1, 30], ids=["its log is longer", "it is shorter"])
def test_a_replica_that_kept_more_entries_than_the_new_leader_is_replaced(fresh: int) -> None:
    """Regression test: the replica assumed that its committed entries matched the new leader's, and
    acknowledged an index beyond the end of the leader's log. That acknowledgement halted every leader.
    """
    topic = {"flush": "interval", "flush_interval_ms": 2_000, "unclean_leader_election": True}
    host = Host(24, topic=topic)
    host.produce(3)
    host.loop.run_for(2.5)
    host.produce(10)
    host.wait(host.is_equal)
    keeps, *others = sorted(host.cluster.brokers)
    host.cluster.run(host.cluster.brokers[keeps].store.flush(), node=broker_name(keeps))
    # Disable the simulator's invariant checks, because committed records are lost on purpose.
    host.loop.on_step = None
    before = host.replica(keeps).replica_id
    for broker_id in (keeps, *others):
        host.cluster.cut_power(broker_id, CrashMode.NONE)
    for broker_id in others:
        host.cluster.start_broker(broker_id)
    host.wait(lambda: host.leader_id is not None)
    assert host.leader.machine.next_offset == 3
    host.count = 3
    host.produce(fresh)
    host.cluster.start_broker(keeps)
    host.wait(lambda: host.find(keeps) is not None and host.replica(keeps).replica_id != before)
    host.wait(host.is_equal)
    host.produce(2)
    host.close()


@pytest.mark.slow
@pytest.mark.parametrize("way", ["command", "setting"])
def test_the_loss_can_be_accepted_on_a_leaderless_partition(way: str) -> None:
    host = Host(25, topic={"flush": "interval", "flush_interval_ms": 2_000})
    host.produce(3)
    host.loop.run_for(2.5)
    # Disable the simulator's invariant checks, because committed records may be lost.
    host.loop.on_step = None
    for broker_id in sorted(host.cluster.brokers):
        host.cluster.cut_power(broker_id, CrashMode.NONE)
    for broker_id in sorted(host.cluster.disks):
        host.cluster.start_broker(broker_id)
    host.loop.run_for(90.0)
    assert host.leader_id is None
    command = f"`raftlog accept-loss {TOPIC} --cluster sim`"

    async def allow() -> None:
        client = host.client("operator")
        health = judge(*await Admin(client).survey(10.0))
        assert (health.state, [each.kind for each in health.problems]) == ("failing", ["power"])
        assert command in str(health)
        with pytest.raises(RequestTimeout, match="lost power together") as told:
            await GroupAdmin(client)._resolve_reset_offsets(TOPIC, "latest")
        assert command in str(told.value)
        producer = ProducerCore(
            client, ProducerConfig(delivery_timeout_ms=10_000), host.loop, host.loop.call_soon
        )
        await producer.load_topic(TOPIC, 10.0)
        with pytest.raises(DeliveryTimeout, match="lost power together") as told:
            await producer.send(producer.accumulator.gate, TOPIC, b"x", None, (), None, None)
        assert command in str(told.value)
        producer.sender.stop()
        if way == "setting":
            await Admin(client).alter_topic(TOPIC, {"unclean_leader_election": True}, timeout=60.0)
        else:
            [loss] = await AllMethods(client).accept_loss(TOPIC)
            assert (loss.cause, loss.start_offset, loss.end_offset) == ("power", 3, None)
        await client.close()

    host.cluster.run(allow(), node="operator")
    host.wait(lambda: host.leader_id is not None)
    assert host.leader.machine.next_offset == 3
    host.produce(1)
    host.wait(host.is_equal)
    assert host.leader.machine.next_offset > GAP_OFFSETS
    # The command has covered one power failure, whereas the setting covers all.
    host.loop.run_for(2.5)
    for broker_id in range(3):
        host.cluster.cut_power(broker_id, CrashMode.NONE)
    host.cluster.start_all()
    host.loop.run_for(90.0)
    assert (host.leader_id is None) == (way == "command")
    host.close()

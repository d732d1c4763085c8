"""A broker with a bad sector, or with reads that have hung repeatedly, leads only if no better broker can."""

from collections.abc import Callable, Iterator

import pytest

from raftlog.client.admin.topics import Admin
from raftlog.storage.disk_watchdog import OVERDUE_S
from simulator.environment.sim_cluster import broker_name
from simulator.faults.half_working import empty_caches
from tests.broker.host_kit import Host

Trouble = Callable[[Host, int], None]


@pytest.fixture
def host() -> Iterator[Host]:
    made = Host(preferred_leader_after_ms=1000)
    made.loop.lift_limits()
    made.produce(1)
    made.loop.run_for(3)  # The preferred replica becomes the leader.
    yield made
    made.close()


def bad_sector(host: Host, broker_id: int) -> None:
    """Make a broker find an unreadable sector in the only replica of another topic."""
    name, broker = f"scratch-{broker_id}", host.cluster.brokers[broker_id]

    async def create() -> None:
        client = host.client("admin")
        await Admin(client).create_topic(name, 3, 1, {}, False, 60.0)
        await client.close()

    host.cluster.run(create(), node="admin")
    host.cluster.run(broker.store.flush(), node=broker_name(broker_id))
    empty_caches(host.cluster, broker_id)
    log = next(each.log for each in broker.replicas if each.log.spec.topic == name)
    disk, path = host.cluster.disks[broker_id], log.segments[0].path
    disk.begin_read_errors(path, [0])
    host.loop.run_as(broker_name(broker_id), broker.scrubber.check_replica(log))
    host.wait(lambda: broker.store.damage.has_damaged_segments)


def hang(host: Host, broker_id: int) -> None:
    disk = host.cluster.disks[broker_id]
    disk.reads_hang = True
    host.loop.run_as(broker_name(broker_id), disk.read_file("IDENTITY"))
    host.wait(lambda: host.cluster.brokers[broker_id].store.should_hand_over, 2 * OVERDUE_S)


def relapse(host: Host, broker_id: int) -> None:
    """Make a broker's reads hang twice, and then work again."""
    store = host.cluster.brokers[broker_id].store
    for _ in range(2):
        hang(host, broker_id)
        host.cluster.disks[broker_id].reads_hang = False
        host.wait(lambda: not store.should_hand_over)


def fill(host: Host, *broker_ids: int) -> None:
    """Fill these brokers' disks, and start a write that makes them notice it."""
    for broker_id in broker_ids:
        disk = host.cluster.disks[broker_id]
        disk.capacity = disk.used_bytes
    host.loop.run_as(f"producer-{host.count}", host._produce(50, 4000))
    host.wait(lambda: all(host.cluster.brokers[each].store.fault for each in broker_ids))


def assert_leads_and_stays(host: Host, broker_id: int) -> None:
    host.wait(lambda: host.leader_id == broker_id, 10)
    term = host.leader.node.term
    host.loop.run_for(10)
    assert (host.leader_id, host.leader.node.term) == (broker_id, term)


@pytest.mark.quick_cases("bad_sector")
@pytest.mark.parametrize("trouble", [bad_sector, relapse])
def test_writes_continue_if_the_leader_is_full_and_all_others_are_reluctant(
    host: Host, trouble: Trouble
) -> None:
    leader, followers = host.leader_id, host.followers()
    for broker_id in followers:
        trouble(host, broker_id)
    fill(host, leader)
    host.wait(lambda: host.leader_id in followers and host.leader.committed_offset == 51, 20)


@pytest.mark.slow
@pytest.mark.parametrize("worse", [0, 1])
@pytest.mark.parametrize("troubles", [(bad_sector,), (relapse,), (relapse, bad_sector)])
def test_the_least_reluctant_broker_takes_over(host: Host, troubles: tuple[Trouble, ...], worse: int) -> None:
    leader, followers = host.leader_id, host.followers()
    for trouble, broker_id in zip(troubles, (followers[worse], followers[1 - worse]), strict=False):
        trouble(host, broker_id)
    fill(host, leader)
    assert_leads_and_stays(host, followers[1 - worse])


@pytest.mark.slow
def test_a_full_broker_does_not_count_as_merely_reluctant(host: Host) -> None:
    leader, other = host.leader_id, host.followers()[0]
    bad_sector(host, other)
    fill(host, other, leader)
    assert_leads_and_stays(host, leader)


@pytest.mark.slow
@pytest.mark.parametrize("trouble", [bad_sector, relapse])
def test_a_leader_whose_reads_hang_hands_over_to_a_reluctant_broker(host: Host, trouble: Trouble) -> None:
    leader, followers = host.leader_id, host.followers()
    for broker_id in followers:
        trouble(host, broker_id)
    hang(host, leader)
    host.wait(lambda: host.leader_id in followers, 10)


@pytest.mark.slow
@pytest.mark.parametrize("trouble", [bad_sector, relapse])
def test_a_reluctant_broker_gets_no_leadership_for_being_preferred(host: Host, trouble: Trouble) -> None:
    preferred = host.leader_id
    trouble(host, preferred)
    hang(host, preferred)
    host.wait(lambda: host.leader_id not in (None, preferred))
    successor = host.leader_id
    host.cluster.disks[preferred].reads_hang = False
    assert_leads_and_stays(host, successor)

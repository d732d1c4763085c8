"""Records that are damaged on every replica are lost only if no copy is left, and never block the rest."""

from collections.abc import Iterator
from typing import Any

import pytest

from raftlog.client.admin.topics import Admin
from raftlog.controller.reconcile import Policy
from simulator.environment.loop import ConditionTimeout
from simulator.environment.sim_cluster import broker_name
from simulator.faults.half_working import empty_caches
from simulator.faults.reassignments import Reassignments
from tests.broker.archiving.archive_kit import Site
from tests.broker.host_kit import TOPIC, Host
from tests.broker.hosting.hosting_kit import (
    RECORDS,
    accept,
    enable_setting,
    filled,
    forget_indexes,
    problems,
    read_all,
    restart,
    scrub,
    spoil,
)
from tests.broker.partitions.partition_kit import compacted, damage


@pytest.fixture
def host() -> Iterator[Host]:
    made = filled(41)
    made.loop.lift_limits()
    made.loop.on_step = None  # The invariants do not allow for lost entries.
    yield made
    made.close()


def all_but(lost: int, count: int = RECORDS) -> list[int]:
    return [each for each in range(count) if each != lost]


@pytest.mark.quick_cases("25-False")
@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize("lost", [25, 75])
def test_only_what_no_replica_has_is_lost(host: Host, lost: int, is_restarted: bool) -> None:
    first, second = host.followers()
    spoil(host, host.leader_id, lost - 1, lost, lost + 1)
    spoil(host, first, lost - 1, lost)
    spoil(host, second, lost, lost + 1, lost + 2)
    for broker_id in range(3) if is_restarted else ():
        host.cluster.kill_broker(broker_id)
        forget_indexes(host, broker_id)
    if is_restarted:
        host.cluster.start_all()
    assert read_all(host) == (all_but(lost), [(lost, lost + 1)])
    assert f"offset {lost}, " in problems(host)["missing"]
    assert f"`raftlog accept-loss {TOPIC} " in problems(host)["missing"]
    for broker_id in range(3):
        restart(host, broker_id)
    host.produce(5)
    scrub(host)
    assert read_all(host) == (all_but(lost, host.count), [(lost, lost + 1)])
    assert [(each.cause, each.start_offset) for each in accept(host)] == [("corrupt", lost)]
    assert read_all(host) == (all_but(lost, host.count), [])
    assert f"skips the damaged records at offset {lost} " in problems(host)["missing"]


@pytest.mark.slow
@pytest.mark.parametrize("lost", [25, 75])
@pytest.mark.parametrize("fate", ["returns", "disk is lost", "given up", "given up by the setting"])
def test_nothing_is_skipped_while_the_last_copy_is_merely_down(host: Host, fate: str, lost: int) -> None:
    if fate != "given up":
        enable_setting(host)
    away, gone = host.leader_id, set()
    controllers = Reassignments(host.cluster, Policy(replace_after_ms=3000), gone)
    controllers.run_controller()
    for broker_id in host.followers():
        spoil(host, broker_id, lost)
    host.cluster.kill_broker(away)
    new = host.cluster.join_broker()
    with pytest.raises(ConditionTimeout):
        host.consume()
    host.loop.kill("consumer")
    assert f"offset {lost}, " in problems(host)["repair"]
    if fate == "returns":
        host.cluster.start_broker(away)
        assert read_all(host) == (list(range(RECORDS)), [])
        return
    assert accept(host) == [], "the copy of a broker that is merely down cannot be given up"
    if fate == "disk is lost":
        gone.add(away)
    else:
        controllers.drain([away], True)
    if fate == "given up":
        host.loop.run_for(10.0)
        assert [(each.cause, each.brokers) for each in accept(host)] == [("drained", (away,))]
    assert read_all(host) == (all_but(lost), [])
    host.wait(lambda: host.find(new) and not host.replica(new).assignment.leaving, 120)
    assert host.replica(new).log.missing_ranges() == [(lost, lost + 1)]
    # While the first broker still votes on the metadata, a second failure would cost it its majority.
    host.wait(lambda: len(host.cluster.brokers[new].metadata.replica.node.conf.members) == 3, 120)
    host.cluster.kill_broker(next(each for each in host.cluster.brokers if each != new))
    host.produce(1)
    assert read_all(host) == (all_but(lost, host.count), [])


@pytest.mark.slow
@pytest.mark.parametrize("places", [[0.5], [0.5, 0.9999]], ids=["records", "records and trailer"])
def test_a_volume_that_is_damaged_everywhere_keeps_its_other_records(places: list[float]) -> None:
    host = compacted(1)
    host.loop.on_step = None
    host.loop.run_for(30.0)
    before, _ = read_all(host)
    for broker_id in host.cluster.brokers:
        for place in places:
            damage(host, broker_id, place)
    offsets, ((first, end),) = read_all(host)
    assert offsets == [each for each in before if not first <= each < end]
    assert len(offsets) > len(before) / 2
    host.loop.run_for(20.0)
    assert list(problems(host)) == ["missing"]
    host.put(30)
    host.wait(lambda: host.are_compacted(400))
    host.close()


@pytest.mark.slow
@pytest.mark.parametrize("brokers", [1, 3])
@pytest.mark.parametrize(
    ("suffix", "which", "config"),
    [(".seg", -1, {}), (".seg", 0, {}), (".vol", 0, {"cleanup_policy": "compact"})],
    ids=["in a cut", "in an archived volume", "compacted"],
)
def test_the_archive_supplies_what_all_replicas_have_lost(
    brokers: int, suffix: str, which: int, config: dict[str, Any]
) -> None:
    site = Site(5, brokers)
    cluster = site.cluster
    site.create(TOPIC, segment_bytes=64 << 10, unclean_leader_election=True, **config)
    site.write(TOPIC, range(40), 4000)
    cluster.loop.run_for(20.0)
    site.save()
    for broker_id, broker in cluster.brokers.items():
        cluster.run(broker.store.flush(), node=broker_name(broker_id))
        empty_caches(cluster, broker_id)
        (replica_id,) = broker.store.damage.replicas_of(site.topic_id(TOPIC), 0)
        disk = cluster.disks[broker_id]
        paths = [
            each
            for each in disk.paths()
            if each.startswith(f"replicas/{replica_id}/") and each.endswith(suffix)
        ]
        disk.make_unreadable(paths[which], 10_000)
    site.store.is_away = True
    cluster.loop.call_later(30.0, setattr, site.store, "is_away", False)
    assert site.read(TOPIC) == (list(range(40)), [])
    cluster.loop.run_for(60.0)
    assert not any(
        log.missing or log.missing_ranges()
        for each in cluster.brokers.values()
        for log in each.store.logs.values()
    )
    cluster.close()


def count_records(host: Host) -> int:
    async def describe() -> int:
        return (await Admin(host.client("admin")).describe_topic(TOPIC)).partitions[0].records

    return host.cluster.run(describe(), node="admin")


@pytest.mark.slow
def test_lost_records_are_subtracted_from_the_count_once(host: Host) -> None:
    for broker_id in range(3):
        spoil(host, broker_id, 25)
    read_all(host)
    assert count_records(host) == RECORDS - 1
    host.wait(lambda: host.leader.log.start_offset > 25, 120)  # Volume files have replaced the segment.
    assert count_records(host) == RECORDS - 1


@pytest.mark.slow
def test_an_accepted_loss_of_the_newest_record_is_skipped(host: Host) -> None:
    enable_setting(host)
    lost = RECORDS - 1
    for broker_id in range(3):
        spoil(host, broker_id, lost)
    assert read_all(host) == (all_but(lost), [])
    host.produce(2)
    assert read_all(host) == (all_but(lost, host.count), [])

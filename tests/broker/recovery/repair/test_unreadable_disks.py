"""A broker whose disk fails to read is repaired or hands over, and scrubbing finds what nobody reads."""

from collections.abc import Iterator

import pytest

from raftlog.client.admin.health import judge
from raftlog.client.admin.topics import Admin
from raftlog.storage import scrubber
from raftlog.storage.verify import verify
from simulator.environment.sim_cluster import broker_name
from simulator.faults.half_working import empty_caches
from tests.broker.host_kit import Host
from tests.broker.hosting.hosting_kit import RECORDS, check_all, filled, paths_of, problems, restart, scrub
from tests.broker.partitions.partition_kit import compacted


@pytest.fixture
def host() -> Iterator[Host]:
    made = filled(31)
    made.loop.lift_limits()
    yield made
    made.close()


def damaged_paths(host: Host, broker_id: int) -> set[str]:
    disk = host.cluster.disks[broker_id].copy()
    return {each.path for each in host.cluster.run(verify(disk)).problems}


@pytest.mark.slow
@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize("place", [0.0, 0.5, 1.0])
def test_unreadable_sectors_are_reported_by_verify_and_repaired(
    host: Host, place: float, is_restarted: bool
) -> None:
    leader = host.leader_id
    disk, paths = host.cluster.disks[leader], paths_of(host, leader)
    empty_caches(host.cluster, leader)
    for path in paths:
        disk.make_unreadable(path, int(place * (len(disk.content(path)) - 1)))
    assert damaged_paths(host, leader) == set(paths)
    if is_restarted:
        restart(host, leader)
    host.produce(5)
    assert len(host.consume()) == host.count
    scrub(host)
    assert all(map(host.cluster.disks[leader].is_readable, paths))
    check_all(host)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["reads_hang", "lacks_descriptors"])
def test_a_broker_that_cannot_read_leads_again_only_after_it_has_recovered(host: Host, fault: str) -> None:
    old = host.leader_id
    empty_caches(host.cluster, old)
    setattr(host.cluster.disks[old], fault, True)
    assert len(host.consume()) == RECORDS
    term = host.leader.node.term
    host.loop.run_for(40.0)
    assert host.leader_id != old
    assert host.leader.node.term == term
    assert f"broker {old} cannot serve older records" in problems(host)["reads"]
    setattr(host.cluster.disks[old], fault, False)
    host.wait(lambda: host.leader_id == old)
    assert not host.cluster.brokers[old].replica_repair.completed
    assert problems(host) == {}


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("count", [1, 2])
def test_health_blames_the_network_of_a_client_that_cannot_reach_the_leader(host: Host, count: int) -> None:
    for broker_id in [host.leader_id, *host.followers()][:count]:
        host.cluster.network.cut("operator", broker_name(broker_id))
    assert list(problems(host)) == ["unreachable"]


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["flip_on_device", "make_unreadable"])
def test_scrubbing_repairs_every_kind_of_file(fault: str) -> None:
    host = compacted(2)
    host.loop.lift_limits()
    host.put(2)
    victim = host.followers()[0]
    host.cluster.run(host.cluster.brokers[victim].store.flush(), node=broker_name(victim))
    disk = host.cluster.disks[victim]
    paths = [path for path in disk.paths() if disk.content(path)]
    kinds = {path.rpartition("/")[2].rpartition(".")[2] for path in paths}
    assert kinds >= {"IDENTITY", "MANIFEST", "VOLUMES", "seg", "snap", "vol"}
    for path in paths:
        getattr(disk, fault)(path, min(200, len(disk.content(path)) - 1))
    scrub(host)
    disk.evict_pages()
    assert damaged_paths(host, victim) == set()
    restart(host, victim)
    host.wait(host.is_equal)
    host.close()


@pytest.mark.slow
def test_scrubbing_rewrites_an_index(host: Host) -> None:
    path = host.replica(0).log.segments[1].index_path
    host.cluster.disks[0].make_unreadable(path, 0)
    scrub(host)
    assert damaged_paths(host, 0) == set()


@pytest.mark.slow
def test_a_pass_keeps_its_budget_and_resumes_after_restarts(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scrubber, "BYTES_PER_S_MIN", 4096)
    for _ in range(15):
        restart(host, 0)
        host.loop.run_for(scrubber.IDLE_S + 100)
        assert host.cluster.disks[0].uncached_bytes_read <= 100 * 4096 + scrubber.READ_BYTES
        if host.cluster.brokers[0].scrubber.age_s < 100:
            break
    restart(host, 0)
    host.loop.run_for(2 * scrubber.IDLE_S)
    assert 2 * scrubber.IDLE_S <= host.cluster.brokers[0].scrubber.age_s < 400
    assert host.cluster.disks[0].uncached_bytes_read == 0
    host.loop.leap(8 * 86_400)
    assert "scrub" in problems(host)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["firewall", "freeze", "power cut"])
def test_health_blames_the_network_only_if_the_broker_runs(host: Host, fault: str) -> None:
    async def connect() -> Admin:
        admin = Admin(host.client("operator"))
        await admin.survey(10.0)
        return admin

    admin = host.cluster.run(connect(), node="operator")
    if fault == "firewall":
        host.cluster.network.cut("operator", broker_name(2))
    elif fault == "freeze":
        host.loop.pause(broker_name(2))
    else:
        host.cluster.cut_power(2)
    kinds = {each.kind for each in judge(*host.cluster.run(admin.survey(10.0), node="operator")).problems}
    assert kinds & {"unreachable", "lost"} == {"unreachable" if fault == "firewall" else "lost"}

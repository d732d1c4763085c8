"""Records that a disk cannot read are kept until they are readable, repaired, or accepted as lost."""

import logging
from collections.abc import Iterator
from contextlib import closing

import pytest

from raftlog.broker.recovery.repair import replica_repair
from raftlog.broker.requests import consents
from raftlog.client.admin.groups import GroupAdmin
from raftlog.client.admin.topics import Admin
from raftlog.errors import InvalidTopic
from raftlog.storage import flusher, scrubber
from raftlog.storage.repair import missing_records
from raftlog.storage.verify import verify
from simulator.environment.loop import ConditionTimeout
from simulator.environment.page_cache import PAGE_BYTES
from simulator.environment.sim_cluster import broker_name
from simulator.faults.half_working import end_read_errors
from tests.broker.archiving.archive_kit import Site
from tests.broker.host_kit import TOPIC, Host
from tests.broker.hosting.hosting_kit import (
    accept,
    acknowledge_all,
    enable_setting,
    fail_reads,
    flush,
    meet_fault,
    problems,
    read_all,
    restart,
    scrub,
    spoil,
)
from tests.broker.partitions.partition_kit import compacted
from tests.broker.replication.replication_kit import Moving

RECORDS = 40
LASTING_S = 40


@pytest.fixture(autouse=True)
def short_faults_count_as_lasting(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (consents, replica_repair):
        monkeypatch.setattr(module, "LASTING_S", LASTING_S)


@pytest.fixture
def host(request: pytest.FixtureRequest) -> Iterator[Host]:
    made = Host(7, getattr(request, "param", 3))
    made.loop.lift_limits()
    made.produce(RECORDS)
    made.wait(made.is_equal)
    flush(made)
    yield made
    made.close()


alone = pytest.mark.parametrize("host", [1], indirect=True)


def alter(host: Host, topic: str = TOPIC, **config: object) -> None:
    host.cluster.run(Admin(host.client("admin")).alter_topic(topic, config=config), node="admin")


def assert_whole(host: Host) -> None:
    flush(host)
    assert read_all(host) == (list(range(host.count)), [])
    host.wait(lambda: not any(each.store.damage.needing_repair for each in host.cluster.brokers.values()))
    assert problems(host) == {}


@pytest.mark.quick_cases("1")
@pytest.mark.parametrize("host", [1, 3], indirect=True)
def test_compaction_waits_for_records_that_no_disk_can_read(host: Host) -> None:
    fail_reads(host)
    meet_fault(host)
    alter(host, cleanup_policy="compact")
    host.loop.run_for(LASTING_S + 30)
    assert not host.leader.log.volumes.listed
    assert "at offsets 4 to 5" in problems(host)["repair"]
    assert f"`raftlog accept-loss {TOPIC} " in problems(host)["repair"]
    assert "missing" not in problems(host)
    alter(host, cleanup_policy="delete")
    end_read_errors(host.cluster)
    assert_whole(host)


@alone
def test_consumers_get_an_error_and_can_skip_once_the_fault_lasts(host: Host) -> None:
    fail_reads(host)
    meet_fault(host)
    host.loop.run_for(LASTING_S + 15)
    offsets, ((first, end),) = read_all(host)
    assert offsets == [each for each in range(RECORDS) if not first <= each < end]
    assert end - first <= 4
    end_read_errors(host.cluster)
    assert_whole(host)


@pytest.mark.quick_cases("-1-1")
@alone
@pytest.mark.parametrize("page", [0, -1])
def test_the_only_replica_accepts_writes_and_restarts_despite_an_unreadable_page(
    host: Host, page: int
) -> None:
    fail_reads(host, segment=-1, page=page)
    meet_fault(host)
    host.produce(3)
    host.loop.run_for(2 * flusher.HOLD_S_MAX)
    restart(host, 0)
    host.produce(3)
    end_read_errors(host.cluster)
    assert_whole(host)


@pytest.mark.quick_cases("passes-1")
@alone
@pytest.mark.parametrize("outcome", ["passes", "is accepted"])
def test_a_replica_that_cannot_rebuild_its_state_waits(host: Host, outcome: str) -> None:
    host.loop.on_step = None  # The invariants do not allow for lost entries.
    fail_reads(host, segment=-1, page=-1)
    path = host.replica(0).log.segments[-1].path
    before = host.cluster.disks[0].content(path)
    restart(host, 0)
    host.loop.run_for(10.0)
    assert list(problems(host)) == ["repair"]
    assert "cannot be written or read" in problems(host)["repair"]
    if outcome == "is accepted":
        accept(host)
        assert len(acknowledge_all(host)) == 1
        host.produce(3)
        assert host.leader.log.missing_ranges()
        assert host.cluster.disks[0].content(path) == before
    end_read_errors(host.cluster)
    host.produce(3)
    restart(host, 0)
    host.wait(lambda: host.leader_id == 0)
    assert_whole(host)


@pytest.mark.slow
@pytest.mark.parametrize("page", [1, 2])
def test_all_replicas_rejoin_as_soon_as_a_loss_is_accepted(host: Host, page: int) -> None:
    def restart_all() -> None:
        for step in (host.cluster.kill_broker, host.cluster.start_broker):
            for broker_id in range(3):
                step(broker_id)
        host.loop.run_for(10.0)

    host.loop.on_step = None  # The invariants do not allow for lost entries.
    host.produce(10)
    host.wait(host.is_equal)
    restart_all()
    flush(host)
    last = host.replica(0).log.segments[-1]
    last_index, last_term = last.last_index, last.last_term
    fail_reads(host, segment=-1, page=page)
    restart_all()
    accept(host)
    host.produce(3)
    assert acknowledge_all(host)
    for broker_id in range(3):
        assert host.replica(broker_id).node._node.log.term(last_index) == last_term
    host.loop.run_for(LASTING_S)
    assert problems(host) == {}


@pytest.mark.quick_cases("True")
@pytest.mark.parametrize("is_leader", [True, False])
def test_the_last_replica_is_repaired_before_the_others_are_deleted(is_leader: bool) -> None:
    with closing(Moving(7, 3)) as host:
        host.loop.lift_limits()
        host.produce(RECORDS)
        host.wait(host.is_equal)
        flush(host)
        kept = host.leader_id if is_leader else host.followers_of()[0]
        path = host.replica(kept).log.segments[0].path
        host.cluster.disks[kept].make_unreadable(path, 5 * PAGE_BYTES)
        host.alter(kept)
        host.wait(host.has_settled)
        flush(host)
        assert read_all(host) == (list(range(host.count)), [])


@alone
def test_verify_and_the_scrub_do_not_call_an_unreadable_page_corrupt(host: Host, caplog) -> None:
    host.cluster.disks[0].make_unreadable(host.replica(0).log.segments[0].path, 5 * PAGE_BYTES)
    [found] = host.cluster.run(verify(host.cluster.disks[0].copy())).problems
    scrub(host)
    for text in (repr(found), caplog.text):
        assert "the disk cannot read the log frame, which may be intact" in text
    assert "checksum mismatch" not in caplog.text


@pytest.mark.quick_cases("4000")
@pytest.mark.parametrize("size", [4000, 20_000])
def test_a_lasting_bad_sector_in_one_active_segment_is_rewritten(
    host: Host, size: int, caplog: pytest.LogCaptureFixture
) -> None:
    victim = host.followers()[0]
    segment = host.replica(victim).log.segments[-1]
    host.cluster.disks[victim].make_unreadable(segment.path, segment.end_position - 1)
    with caplog.at_level(logging.WARNING):
        host.produce(20, size=size)
        host.loop.run_for(10.0)
    assert f"rewrote {segment.path} from a verified copy" in caplog.text
    assert host.cluster.disks[victim].is_readable(segment.path)
    assert_whole(host)
    assert len({tuple(each.base_index for each in host.replica(one).log.segments) for one in range(3)}) == 1


@pytest.mark.slow
def test_replicas_that_end_a_segment_early_agree_on_later_ones(host: Host) -> None:
    fail_reads(host, segment=-1, page=-1)
    host.produce(40)
    host.loop.run_for(2 * flusher.HOLD_S_MAX)
    host.produce(20)
    end_read_errors(host.cluster)
    assert_whole(host)
    assert len({host.replica(each).log.segments[-1].base_index for each in range(3)}) == 1


@pytest.mark.slow
@pytest.mark.parametrize("config", [{}, {"cleanup_policy": "compact"}], ids=["archived", "compacted"])
def test_volumes_may_end_inside_another_replicas_segment(config: dict[str, str]) -> None:
    site = Site(5, 3)
    cluster = site.cluster
    site.create(TOPIC, segment_bytes=1 << 20, min_cleanable_dirty_ratio=0.0, **config)
    site.write(TOPIC, range(10), 4000)
    replicas = {
        broker_id: broker.replicas.by_partition[site.topic_id(TOPIC), 0]
        for broker_id, broker in cluster.brokers.items()
    }
    first, old = next(each for each in replicas.items() if each[1].staged is not None)
    store, log = cluster.brokers[first].store, old.log
    cluster.run(store.seal(log), node=broker_name(first))
    site.write(TOPIC, range(10, 20), 4000)

    async def end_early() -> None:
        async with store._flusher.paused(log):
            await store._flusher._end_segment(log, log.segments[0])
        log.wants_segment_end = False

    cluster.run(end_early(), node=broker_name(first))
    others = [each for broker_id, each in replicas.items() if broker_id != first]
    cluster.loop.run_until(lambda: all(each.log.volumes.end_offset == 10 for each in others), 60)
    cluster.kill_broker(first)
    site.write(TOPIC, range(20, 300), 4000)
    cluster.loop.run_until(lambda: all(each.log.volumes.end_offset > 200 for each in others), 120)
    assert site.read(TOPIC) == (list(range(300)), [])
    cluster.close()


@pytest.mark.slow
@pytest.mark.parametrize("outcome", ["passes", "is accepted"])
def test_a_peer_that_cannot_read_a_record_is_not_taken_to_lack_it(host: Host, outcome: str) -> None:
    host.loop.on_step = None
    fail_reads(host, *host.followers())
    spoil(host, host.leader_id, 5)
    meet_fault(host)
    assert not any(host.replica(each).log.missing for each in range(3))
    if outcome == "passes":
        end_read_errors(host.cluster)
        assert_whole(host)
    else:
        accept(host)
        offsets, errors = read_all(host)
        assert (errors, set(range(RECORDS)) - set(offsets) <= {4, 5}, 5 in offsets) == ([], True, False)


@pytest.mark.quick_cases("1")
@pytest.mark.parametrize("host", [1, 3], indirect=True)
def test_the_setting_never_skips_or_deletes_unreadable_records(host: Host) -> None:
    enable_setting(host)
    fail_reads(host)
    meet_fault(host)
    host.loop.run_for(2 * LASTING_S)
    _, ((first, _),) = read_all(host)
    assert first == 4
    assert not host.leader.log.missing
    end_read_errors(host.cluster)
    assert_whole(host)


@pytest.mark.quick_cases("1")
@pytest.mark.parametrize("host", [1, 3], indirect=True)
def test_enabling_the_setting_again_accepts_only_lasting_faults(host: Host) -> None:
    host.loop.on_step = None
    enable_setting(host)
    fail_reads(host)
    meet_fault(host)
    enable_setting(host)
    host.loop.run_for(LASTING_S)
    assert not host.leader.log.missing_ranges()
    fail_reads(host, segment=1)
    with pytest.raises(ConditionTimeout):
        host.cluster.run(host._consume("earliest", 17), node="consumer", seconds=8.0)
    host.loop.kill("consumer")
    enable_setting(host)
    host.loop.run_for(10.0)
    assert host.leader.log.missing_ranges() == [(4, 6)]
    assert acknowledge_all(host) == [f"{TOPIC}[0] skips the damaged records at offsets 4 to 5"]
    assert [each.start_offset for each in accept(host, dry_run=True)] == [20]


@pytest.mark.quick_cases("restart-1")
@alone
@pytest.mark.parametrize("occasion", ["restart", "scrub", "compaction"])
def test_a_range_that_release_1_4_recorded_is_checked_again(
    host: Host, occasion: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    fail_reads(host)
    with monkeypatch.context() as patch:
        patch.setattr(
            missing_records, "unreadable_ranges", lambda data: []
        )  # 1.4 took filler for corruption.
        assert read_all(host)[1] == [(4, 6)]
    if occasion == "compaction":
        alter(host, cleanup_policy="compact")
        host.loop.run_for(LASTING_S + 30)
        assert not host.leader.log.volumes.listed
        assert "repair" in problems(host)
        alter(host, cleanup_policy="delete")
    end_read_errors(host.cluster)
    if occasion == "restart":
        restart(host, 0)
    elif occasion == "scrub":
        scrub(host)
    host.wait(lambda: host.leader_id == 0 and not host.leader.log.missing)
    assert_whole(host)
    assert not any(host.cluster.run(missing_records.load_missing(host.cluster.disks[0])).values())


@pytest.mark.slow
@pytest.mark.parametrize("outcome", ["passes", "is accepted"])
def test_a_volume_that_no_disk_can_read_is_kept(outcome: str) -> None:
    host = compacted(1)
    host.loop.lift_limits()
    host.loop.on_step = None
    host.loop.run_for(30.0)
    before, _ = read_all(host)
    listed = host.leader.log.volumes.listed
    for disk in host.cluster.disks.values():
        for path in [each for each in disk.paths() if each.endswith(".vol")]:
            disk.begin_read_errors(path, [len(disk.content(path)) // PAGE_BYTES // 2])
    meet_fault(host)
    host.loop.run_for(LASTING_S + 40)
    assert host.leader.log.volumes.listed == listed
    if outcome == "passes":
        end_read_errors(host.cluster)
        assert read_all(host) == (before, [])
    else:
        accept(host)
        host.wait(lambda: host.leader_id is not None and host.leader.log.missing_ranges(), 180)
        assert len(before) / 2 < len(read_all(host)[0]) < len(before)
    host.close()


@alone
def test_an_internal_topic_takes_only_the_setting_that_accepts_a_loss(host: Host) -> None:
    host.cluster.run(GroupAdmin(host.client("admin")).reset_offsets("g", TOPIC, 0, create=True), node="admin")
    alter(host, "__groups", unclean_leader_election=True)
    with pytest.raises(InvalidTopic):
        alter(host, "__groups", unclean_leader_election=True, retention_ms=1)
    with pytest.raises(InvalidTopic):
        alter(host, "__metadata", unclean_leader_election=True)


@pytest.mark.slow
def test_leadership_settles_if_every_disk_is_slow_under_the_leaders_load(host: Host) -> None:
    leaders = []
    for _ in range(120):
        if host.leader_id is not None and leaders[-1:] != [host.leader_id]:
            leaders.append(host.leader_id)
        for broker_id, disk in host.cluster.disks.items():
            disk.reads_hang = broker_id == host.leader_id
            host.loop.run_as(broker_name(broker_id), disk.read_file("IDENTITY"))
        host.loop.run_for(2.0)
    assert 2 <= len(leaders) <= 7


@alone
def test_a_scrub_speeds_up_when_the_data_grows(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scrubber, "BYTES_PER_S_MIN", 1)
    monkeypatch.setattr(scrubber, "PASS_S", 400)
    paced = host.cluster.brokers[0].scrubber._paced
    host.wait(lambda: host.cluster.disks[0].uncached_bytes_read, 2 * scrubber.IDLE_S)
    first_pace = paced.bytes_per_s
    host.produce(RECORDS, size=40_000)
    host.wait(lambda: paced.bytes_per_s > 10 * first_pace, 120)

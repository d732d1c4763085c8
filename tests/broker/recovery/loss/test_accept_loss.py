"""A consent covers one loss, and that loss stays as small as the damage."""

import asyncio
import random
import struct
from collections.abc import Iterator
from contextlib import closing

import pytest

from raftlog import aio
from raftlog.broker.recovery.repair import replica_repair
from raftlog.broker.requests.reading import try_read
from raftlog.client.admin.groups import GroupAdmin
from raftlog.client.admin.health import judge
from raftlog.client.admin.topics import Admin
from raftlog.controller.reconcile import Policy
from raftlog.errors import ConfigError, TransactionAborted, UnknownTopic
from raftlog.kafka.batches import FetchedBatches
from raftlog.net.rpc_records import READ_COMMITTED
from raftlog.storage.read_turns import ReadTicket, ReadTurns
from simulator.checks.accepted_loss import AcceptedLoss
from simulator.environment.disk import CrashMode
from simulator.environment.loop import ConditionTimeout
from simulator.environment.page_cache import PAGE_BYTES
from simulator.environment.sim_cluster import broker_name
from simulator.faults.half_working import empty_caches, end_read_errors
from simulator.faults.reassignments import Reassignments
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
    spoil,
)

RECORDS = 40


def filled(brokers: int, **options) -> Host:
    host = Host(7, brokers, internal_partitions=1, **options)
    host.loop.lift_limits()
    host.loop.on_step = None  # The invariants do not allow for lost entries.
    host.produce(RECORDS)
    host.wait(host.is_equal)
    flush(host)
    return host


@pytest.fixture
def host(request: pytest.FixtureRequest) -> Iterator[Host]:
    with closing(filled(getattr(request, "param", 1))) as made:
        yield made


replicated = pytest.mark.parametrize("host", [3], indirect=True)
with_any_replicas = pytest.mark.parametrize("host", [1, 3], indirect=True)


def without(*lost: int) -> list[int]:
    return [each for each in range(RECORDS) if each not in lost]


def ranges(losses) -> list[tuple[int, int]]:
    return [(each.start_offset, each.end_offset) for each in losses]


def meet_fault_at(host: Host, offset: int) -> None:
    with pytest.raises(ConditionTimeout):
        host.cluster.run(host._consume("earliest", offset), node="consumer", seconds=8.0)
    host.loop.kill("consumer")


def known_losses(host: Host) -> dict:
    return next(iter(host.cluster.brokers.values())).image.known_losses


# -- what a consent covers -----------------------------------------------------------------------------------


@pytest.mark.quick_cases("1")
@with_any_replicas
def test_a_consent_does_not_cover_a_later_fault(host: Host) -> None:
    for broker_id, disk in host.cluster.disks.items():
        disk.make_unreadable(host.replica(broker_id).log.segments[0].path, 5 * PAGE_BYTES)
    meet_fault(host)
    assert ranges(accept(host)) == [(4, 6)]
    assert read_all(host) == (without(4, 5), [])
    assert acknowledge_all(host) == [f"{TOPIC}[0] skips the damaged records at offsets 4 to 5"]
    host.loop.run_for(20.0)
    flush(host)
    for disk in host.cluster.disks.values():
        for path in [each for each in disk.paths() if each.endswith((".seg", ".vol")) and "/100" in each]:
            disk.begin_read_errors(path, range(len(disk.content(path)) // PAGE_BYTES + 1))
    meet_fault(host)
    for broker_id in host.cluster.disks:
        restart(host, broker_id)
    host.loop.run_for(30.0)
    end_read_errors(host.cluster)
    assert read_all(host) == (without(4, 5), [])
    host.loop.run_for(40.0)
    assert problems(host) == {}


def test_only_the_losses_that_were_shown_are_accepted(host: Host) -> None:
    fail_reads(host)
    fail_reads(host, segment=1)
    meet_fault(host)
    meet_fault_at(host, 17)
    shown = accept(host, dry_run=True)
    assert (ranges(shown), known_losses(host)) == ([(4, 6), (20, 22)], {})
    fail_reads(host, segment=1, page=6)
    host.loop.run_for(10.0)
    assert ranges(accept(host, only=shown)) == [(4, 6)]
    assert ranges(accept(host, dry_run=True)) == [(20, 23)]


@pytest.mark.slow
def test_a_consent_does_not_cover_a_recreated_topic(host: Host) -> None:
    fail_reads(host)
    meet_fault(host)
    shown = accept(host)
    host.cluster.run(host.replace_topic(), node="admin")
    assert known_losses(host) == {}
    host.count = 0
    host.produce(RECORDS)
    flush(host)
    fail_reads(host)
    meet_fault(host)
    assert ranges(accept(host, dry_run=True)) == ranges(shown)
    assert accept(host, only=shown) == []


def test_bad_arguments_accept_nothing(host: Host) -> None:
    assert accept(host, None) == []
    with pytest.raises(UnknownTopic):
        accept(host, "typo")
    with pytest.raises(ConfigError, match="dry run"):
        accept(host, only=[(4, 6)])


def test_a_consent_lapses_when_the_records_become_readable(host: Host) -> None:
    fail_reads(host)
    meet_fault(host)
    accept(host)
    end_read_errors(host.cluster)
    host.wait(lambda: not known_losses(host))
    fail_reads(host)
    meet_fault(host)
    end_read_errors(host.cluster)
    assert read_all(host) == (without(), [])
    assert len(acknowledge_all(host)) == 1, "readers may have skipped the records in the meantime"


@pytest.mark.slow
@replicated
@pytest.mark.parametrize("peer", ["is readable again", "is down"])
def test_every_copy_is_read_again_before_records_are_deleted(host: Host, peer: str) -> None:
    fail_reads(host)
    meet_fault(host)
    leader, other = host.leader, host.followers()[0]
    host.cluster.run(leader.compaction.files.volumes_lock.acquire(), node=broker_name(host.leader_id))
    accept(host)
    assert leader.log.missing_ranges() == [(4, 6)]
    if peer == "is down":
        host.cluster.kill_broker(other)
    host.cluster.disks[other].end_read_errors()
    host.loop.call_soon(leader.compaction.files.volumes_lock.release)
    host.loop.run_for(20.0)
    assert not any(each.is_lost for each in leader.log.volumes.listed)
    if peer == "is down":
        assert f"(broker {other})" in problems(host)["repair"]
        host.cluster.start_broker(other)
    host.wait(lambda: not known_losses(host), 120)
    assert read_all(host) == (without(), [])


def test_a_range_that_the_setting_skips_is_reported_until_it_is_acknowledged(host: Host) -> None:
    enable_setting(host)
    spoil(host, 0, 5)
    assert read_all(host) == (without(5), [])
    host.loop.run_for(6.0)
    assert "raftlog acknowledge" in problems(host)["missing"]
    assert acknowledge_all(host) == [f"{TOPIC}[0] skips the damaged records at offset 5"]
    restart(host, 0)
    assert read_all(host) == (without(5), [])
    host.loop.run_for(12.0)
    assert problems(host) == {}


def test_consents_end_with_the_retention_of_their_records(host: Host) -> None:
    spoil(host, 0, 5)
    read_all(host)
    accept(host)
    host.cluster.run(Admin(host.client("admin")).delete_records(TOPIC, {(TOPIC, 0): 30}), node="admin")
    host.wait(lambda: not known_losses(host))


# -- the size of a loss --------------------------------------------------------------------------------------


@pytest.mark.quick_cases("1")
@with_any_replicas
def test_two_bad_sectors_do_not_hide_the_records_between(host: Host, monkeypatch) -> None:
    monkeypatch.setattr(replica_repair, "LASTING_S", 10)
    fail_reads(host, page=2)
    fail_reads(host, page=12)
    meet_fault(host)
    host.loop.run_for(20.0)
    offsets, errors = read_all(host)
    assert (len(errors), {6, 7, 8, 9} <= set(offsets)) == (2, True)
    assert ranges(accept(host)) == [(1, 3), (11, 13)]
    assert read_all(host) == (without(1, 2, 11, 12), [])


@replicated
def test_a_segment_that_cannot_be_repaired_does_not_hold_up_others(host: Host) -> None:
    fail_reads(host)
    meet_fault(host)
    victim = host.leader_id
    segment = host.replica(victim).log.segments[1]
    intact = host.cluster.disks[victim].content(segment.path)
    spoil(host, victim, 20)
    assert [each.offset for each in host.consume(start=17)] == list(range(17, RECORDS))
    host.wait(lambda: host.cluster.disks[victim].content(segment.path) == intact)


@pytest.mark.slow
@replicated
@pytest.mark.parametrize(("pages", "lost"), [([4], []), ([4, 5, 6], [(4, 6)])])
def test_bad_sectors_next_to_each_other_lose_only_what_no_replica_can_read(host: Host, pages, lost) -> None:
    for page in pages:
        fail_reads(host, host.leader_id, page=page)
    fail_reads(host, *host.followers(), page=5)
    if lost:
        meet_fault(host)
    assert ranges(accept(host)) == lost
    assert read_all(host) == (without(*(each for span in lost for each in range(*span))), [])


def archived() -> Site:
    """Return a cluster whose first records are only in the archive."""
    site = Site(5, 1)
    site.create(TOPIC, segment_bytes=64 << 10, local_retention_bytes=1, unclean_leader_election=True)
    site.write(TOPIC, range(100), 4000)
    site.cluster.loop.run_for(200.0)
    return site


@pytest.mark.slow
def test_a_queue_waits_for_an_archived_file_that_is_missing_for_a_moment() -> None:
    async def work() -> None:
        log = aio.Log(site.cluster.bootstrap, lambda _: site.cluster.client("worker"))
        async with log.queue(TOPIC) as queue:
            async for task in queue:
                async with task:
                    done.add(int(task.key))

    site, done = archived(), set()
    hidden = {
        name: site.store.objects.pop(name) for name in list(site.store.objects) if name.endswith(".vol")
    }
    site.cluster.loop.run_as("worker", work())
    assert site.read(TOPIC)[1], "the setting should not skip the file either"
    site.cluster.loop.run_for(7.0)
    [loss] = site.ask(lambda log: log.accept_loss(dry_run=True))
    assert (loss.cause, loss.restore_point) == ("archive", None)
    site.store.objects.update(hidden)
    site.cluster.loop.run_until(lambda: len(done) == 100, 60.0)
    site.cluster.loop.run_for(15.0)
    assert site.ask(lambda log: log.accept_loss(dry_run=True)) == []
    site.cluster.close()


@pytest.mark.slow
def test_a_flipped_bit_in_the_archive_loses_only_its_block() -> None:
    site = archived()
    name = min(each for each in site.store.objects if each.endswith(".vol"))
    site.flip(name.removeprefix(site.path("")), 10_000)
    numbers, errors = site.read(TOPIC)
    assert (errors, 90 < len(numbers) < 100) == ([], True)
    site.cluster.close()


@pytest.mark.parametrize("spared", ["nothing", ".snap", ".idx"])
def test_a_damaged_segment_is_never_extended_over_later_ones(host: Host, spared: str) -> None:
    first, second, *_ = paths = [each.path for each in host.replica(0).log.segments]
    host.cluster.kill_broker(0)
    disk = host.cluster.disks[0]
    for path in [each for each in disk.paths() if each.startswith(first.rpartition("/")[0])]:
        if not path.endswith((".seg", spared)):
            disk.begin_read_errors(path, [0])
    disk.flip(first, 10)
    disk.begin_read_errors(first, [5])
    disk.begin_read_errors(second, [0])
    host.cluster.start_broker(0)
    host.loop.run_for(10.0)
    accepted = accept(host)
    assert ranges(accepted) == ([] if spared == "nothing" else [(4, 6)])
    assert set(paths) <= set(host.cluster.disks[0].paths())
    assert ("damaged" in problems(host)) == (spared == "nothing")
    end_read_errors(host.cluster)
    host.wait(lambda: host.leader_id is not None and not host.leader.log.missing, 120)
    assert read_all(host) == (without(), [])


def test_recovery_keeps_a_segment_file_within_the_checkpoint(host: Host) -> None:
    segment = host.replica(0).log.segments[0]
    stray = f"{segment.path.rpartition('/')[0]}/{5:016x}-{3:016x}.seg"
    host.cluster.run(host.cluster.brokers[0].store._disk.replace_file(stray, b""), node=broker_name(0))
    restart(host, 0)
    assert read_all(host) == (without(), [])
    assert stray in host.cluster.disks[0].paths()


# -- transactions --------------------------------------------------------------------------------------------


@pytest.mark.quick_cases("0")
@pytest.mark.parametrize("seed", range(12))
def test_a_lost_abort_marker_shows_no_aborted_records(seed: int) -> None:
    with closing(Host(seed, 3, internal_partitions=1)) as host:
        host.loop.lift_limits()

        def is_settled() -> bool:
            host.loop.run_for(1.0)
            return True

        def wait_until(condition) -> None:
            for _ in range(200):
                if condition():
                    return
                host.loop.run_for(0.5)
            pytest.fail("no progress")

        AcceptedLoss(host.cluster, random.Random(seed), wait_until).run(is_settled)
        assert host.cluster.invariants.counts["losses accepted"]


def test_a_transaction_that_spans_a_loss_is_aborted_up_to_it_and_reported() -> None:
    async def write() -> None:
        log = aio.Log(host.cluster.bootstrap, lambda _: host.client("writer"))
        producer = log.producer(transactional_id="t", compression="none")
        async with producer, producer.transaction() as transaction:
            for number in range(8):
                await (await transaction.send(TOPIC, b"%d:xxxx" % number))

    with closing(Host(7, 1, internal_partitions=1)) as host:
        host.loop.on_step = None
        host.cluster.run(write(), node="writer")
        host.loop.run_for(1.0)
        flush(host)
        spoil(host, 0, 4)
        restart(host, 0)
        assert read_all(host) == ([5, 6, 7], [(4, 5)])
        host.loop.run_for(6.0)
        [report] = acknowledge_all(host)
        assert "counts as aborted at offsets 0 to 3, although it may have committed in other" in report
        restart(host, 0)
        assert read_all(host) == ([5, 6, 7], [(4, 5)])
        host.loop.run_for(6.0)
        assert acknowledge_all(host) == []

        # A Kafka client would skip the producer's records until an abort marker, which never comes.
        batches = FetchedBatches(0, 1 << 20, at_least_one=True)
        for offset in (0, 5):
            batches.add(*try_read(host.leader, offset, 1 << 20, READ_COMMITTED, ReadTicket(ReadTurns(512))))
        assert base_offsets(batches) == [5, 6, 7, 8]
        assert batches.aborted() == []


def base_offsets(batches):
    rest = b"".join(batches.buffers)
    offsets = []
    while rest:
        offset, size = struct.unpack_from(">qi", rest)
        offsets.append(offset)
        rest = rest[12 + size :]
    return offsets


def test_kafka_clients_are_not_told_to_wait_for_a_lost_marker() -> None:
    async def write() -> None:
        log = aio.Log(host.cluster.bootstrap, lambda _: host.client("writer"))
        async with log.producer(transactional_id="t", compression="none") as producer:
            aborted = await producer.transaction().begin()
            await (await aborted.send(TOPIC, b"aborted"))
            await aborted.abort()
            async with producer.transaction() as committed:
                await committed.send(TOPIC, b"committed")

    with closing(Host(7, 1, internal_partitions=1)) as host:
        host.cluster.run(write(), node="writer")
        host.loop.run_for(1.0)
        # A fetch from the marker's offset skips it, but still learns of the transaction that it has aborted.
        frames, _ = try_read(host.leader, 2, 1 << 20, READ_COMMITTED, ReadTicket(ReadTurns(512)))
        batches = FetchedBatches(1, 1 << 20, at_least_one=True)
        batches.add(frames, host.leader.machine.aborted_in(1, 4))
        [(producer_id, first, marker)] = host.leader.machine.aborted_in(1, 4)
        assert (first, marker, len(base_offsets(batches)) > 1) == (0, 1, True)
        assert (producer_id, first) not in batches.aborted()


@pytest.mark.slow
def test_a_loss_in_the_coordinators_log_aborts_its_open_transactions(host: Host) -> None:
    async def fill(first: int) -> None:
        for number in range(first, first + 40):
            async with log.once(f"id-{number}") as block:
                await block.send("other", b"x")

    async def transfer() -> None:
        await log.create_topic("other")
        async with log.producer(transactional_id="bank", transaction_timeout_ms=800_000) as producer:
            await fill(0)
            async with producer.transaction() as transaction:
                await (await transaction.send(TOPIC, b"debit"))
                await fill(100)
                has_debited.set()
                await may_credit.wait()
                await (await transaction.send("other", b"credit"))

    log = aio.Log(host.cluster.bootstrap, lambda _: host.client("bank"))
    has_debited, may_credit = asyncio.Event(), asyncio.Event()
    task = host.loop.run_as("bank", transfer())
    host.wait(has_debited.is_set)
    flush(host)
    logs = host.cluster.brokers[0].store.logs.values()
    (path,) = (each.segments[0].path for each in logs if each.spec.topic == "__transactions")
    disk = host.cluster.disks[0]
    disk.make_unreadable(path, disk.content(path).rindex(b"bank"))
    restart(host, 0)
    host.loop.run_for(20.0)
    assert accept(host, "__transactions")
    host.loop.call_soon(may_credit.set)
    host.wait(task.done, 300)
    assert isinstance(task.exception(), TransactionAborted)


# -- advice --------------------------------------------------------------------------------------------------


@pytest.mark.slow
@with_any_replicas
def test_only_an_unreplicated_internal_topic_can_skip(host: Host) -> None:
    def reset(group: str) -> None:
        admin = GroupAdmin(host.client("admin"))
        host.cluster.run(admin.reset_offsets(group, TOPIC, 0, create=True), node="admin")

    for number in range(60):
        reset(f"group-{number}")
    host.loop.run_for(1.0)
    flush(host)
    for broker_id, broker in list(host.cluster.brokers.items()):
        (log,) = (each for each in broker.store.logs.values() if each.spec.topic == "__groups")
        host.cluster.kill_broker(broker_id)
        host.cluster.disks[broker_id].make_unreadable(log.segments[0].path, PAGE_BYTES)
    host.cluster.start_all()
    host.loop.run_for(20.0)
    advice = problems(host)["repair"]
    if len(host.cluster.brokers) == 1:
        assert "raftlog accept-loss __groups" in advice
        assert accept(host, "__groups")
        reset("another")
    else:
        assert ("raftlog archive restore" in advice, "accept-loss" in advice) == (True, False)
        assert accept(host, None) == []


@pytest.mark.slow
def test_health_names_the_bad_sector_that_blocks_a_drain(host: Host) -> None:
    host.cluster.disks[0].make_unreadable(host.replica(0).log.segments[0].path, 5 * PAGE_BYTES)
    controllers = Reassignments(host.cluster, Policy(), set())
    controllers.run_controller()
    new = host.cluster.join_broker()
    controllers.drain([0], True)
    host.loop.run_for(60.0)
    found = problems(host)
    assert "at offsets 4 to 5" in found["repair"]
    assert f"{TOPIC}[0]" not in found.get("behind", "")
    accept(host)
    host.wait(lambda: host.find(0) is None and host.leader_id == new, 180)
    assert read_all(host) == (without(4, 5), [])


@pytest.mark.slow
def test_a_power_failure_is_not_accepted_while_a_broker_with_the_records_is_down() -> None:
    with closing(filled(3, topic={"flush": "interval"})) as host:
        host.cluster.kill_broker(0)
        for broker_id in (1, 2):
            host.cluster.cut_power(broker_id, CrashMode.NONE)
        for broker_id in (1, 2):
            host.cluster.start_broker(broker_id)
        host.loop.run_for(60.0)
        assert "bring back broker 0" in problems(host)["power"]
        assert accept(host) == []
        host.cluster.run(Admin(host.client("admin")).drain([0]), node="admin")
        host.loop.run_for(1.0)
        assert [(each.cause, each.brokers) for each in accept(host)] == [("power", (0,))]
        assert read_all(host) == (without(), [])
        [report] = acknowledge_all(host)
        assert f"power failure, which may have lost acknowledged records from offset {RECORDS} on" in report


@pytest.mark.slow
def test_health_names_a_bad_sector_while_the_archive_is_unreachable() -> None:
    site = Site(5, 1)
    site.create(TOPIC)
    site.save()
    site.write(TOPIC, range(10), 4000)
    site.store.is_away = True
    store = site.cluster.brokers[0].store
    site.cluster.run(store.flush(), node=broker_name(0))
    empty_caches(site.cluster, 0)
    (segment,) = next(each.segments for each in store.logs.values() if each.spec.topic == TOPIC)
    site.cluster.disks[0].make_unreadable(segment.path, 5 * PAGE_BYTES)
    store.damage.add_damaged_segment(segment)
    site.cluster.loop.run_for(60.0)
    found = judge(*site.run(Admin(site.cluster.client("client")).survey(10.0))).problems
    [problem] = [each for each in found if each.kind in ("repair", "behind")]
    assert "at offsets 4 to 5, and waits for the archive" in problem.what
    site.cluster.close()


@pytest.mark.slow
def test_the_command_names_a_restore_point_that_has_the_records() -> None:
    site = Site(5, 1)
    site.create(TOPIC, segment_bytes=64 << 10, cleanup_policy="compact", min_cleanable_dirty_ratio=0.0)
    site.write(TOPIC, range(40), 4000)
    site.cluster.loop.run_for(20.0)
    site.ask(lambda log: log.mark_point("good"))
    # The archive lacks the file for a moment, or it would repair the damage.
    disk, names = site.cluster.disks[0], [each for each in site.store.objects if each.endswith(".vol")]
    hidden = {name: site.store.objects.pop(name) for name in names}
    empty_caches(site.cluster, 0)
    disk.flip(next(each for each in disk.paths() if each.endswith(".vol")), 10_000)
    _, [lost] = site.read(TOPIC)
    site.store.objects.update(hidden)
    site.save()
    [loss] = site.ask(lambda log: log.accept_loss(dry_run=True))
    assert ranges([loss]) == [lost]
    site.ask(lambda log: log.restore_topic(TOPIC, loss.restore_point, new_name="copy"))
    assert site.read("copy") == (list(range(40)), [])
    site.store.is_away = True
    [loss] = site.ask(lambda log: log.accept_loss(dry_run=True))
    assert (loss.restore_point, bool(loss.archive_error)) == (None, True)
    site.cluster.close()

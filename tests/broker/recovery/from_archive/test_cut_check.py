"""A damaged object in the archive loses only the data that it holds, and the restore reports what is missing.

A *cut* is a snapshot of the cluster in the archive. It refers to *tails* (archived log files) and
*volumes* (files of older records).
"""

import random
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
from msgspec.structs import replace

from raftlog import aio
from raftlog.archive.cuts import cut_name, encode_cut
from raftlog.archive.log_salvage import SPARE
from raftlog.archive.ownership import find_cut
from raftlog.archive.successor_offsets import read_successor_offsets
from raftlog.broker.archiving.cuts.cut_maker import SCAN_INTERVAL_S
from raftlog.broker.recovery.from_archive.takeover import Takeover
from raftlog.errors import CorruptBatch, DamagedData, DataDirError, DataNotFound, IncompatibleVersion
from raftlog.record.gap import GAP_OFFSETS
from raftlog.state.metadata import FEATURE_LEVEL_MAX, METADATA_TOPIC_ID
from tests.broker.archiving.archive_kit import Site, close_clusters

pytestmark = pytest.mark.usefixtures(close_clusters.__name__)

SMALL = {"segment_bytes": 1 << 20}


def three_cuts(seed: int = 1) -> Site:
    """Create a cluster whose archive has four tails (archived log files). Three hold ten records of the topic
    "orders" each, and the fourth holds ten records of "other".
    """
    site = Site(seed)
    site.create("orders")
    site.create("other")
    site.save()
    for topic, start in (("orders", 0), ("orders", 10), ("orders", 20), ("other", 0)):
        site.write(topic, range(start, start + 10))
        site.save()
    return site


@pytest.mark.slow
def test_an_intact_archive_is_restored_without_warnings() -> None:
    second = three_cuts().next()
    assert second.restore() == ()
    assert second.read("orders") == (list(range(30)), [])
    assert second.write("orders", [30]) == [30 + GAP_OFFSETS]


@pytest.mark.slow
def test_one_flipped_bit_loses_one_batch() -> None:
    first = three_cuts()
    tail, piece = first.chain(first.topic_id("orders"))[-2]
    first.flip(tail.name, piece.position + piece.entries_length // 2 - 5)
    second = first.next(3)
    assert second.restore() == (
        f"{tail.name} is damaged or gone",
        "orders[0] lacks the records at offsets 14 to 14",
    )
    expected = [*range(14), *range(15, 30)], [(14, 15)]
    assert second.read("orders") == expected
    assert second.read("other") == (list(range(10)), [])
    assert second.ask(lambda log: log.describe_topic("orders")).partitions[0].missing == [(14, 15)]
    second.write("orders", [30])
    second.save()
    third = second.next(2)
    assert third.restore() == ()
    assert third.read("orders") == ([*expected[0], 30], expected[1])


@pytest.mark.slow
@pytest.mark.parametrize(("place", "left"), [(-2, [*range(10), *range(20, 30)]), (-1, list(range(20)))])
def test_a_missing_tail_loses_only_its_own_records(place: int, left: list[int]) -> None:
    first = three_cuts()
    first.remove(first.chain(first.topic_id("orders"))[place][0].name)
    second = first.next()
    said = " ".join(second.restore())
    assert ("orders[0] lacks the records at offsets 10 to 19" if place == -2 else "offset 20 on") in said
    assert "other[0]" not in said
    assert second.read("orders")[0] == left
    assert second.read("other") == (list(range(10)), [])
    assert second.write("orders", [99])[0] > 30


def test_a_restore_survives_damage_to_the_newest_cut() -> None:
    first = three_cuts()
    first.kill()
    name = cut_name(first.newest().number)
    first.flip(name, 30)
    second = first.next()
    assert second.restore()[0].startswith(f"{name} is damaged: what came after ")
    assert second.read("orders") == (list(range(30)), [])
    assert second.write("other", [99])[0] > 10


@pytest.mark.slow
def test_losing_the_tail_of_a_clean_stop_loses_no_records() -> None:
    """The log file (tail) that a clean stop archives holds only state machine snapshots. The records are in
    other objects of the archive.
    """
    first = three_cuts()
    first.write("orders", range(30, 35))
    first.shut_down()
    first.remove(first.newest().tails[0].name)
    second = first.next()
    assert second.restore()
    assert second.read("orders") == (list(range(35)), [])
    assert second.write("orders", [99])[0] > GAP_OFFSETS


def only_newest_cut(site: Site) -> None:
    """Remove all cuts except the newest, as the cluster would after an hour."""
    newest = site.newest()
    for name in [name for name in site.store.objects if "/cuts/" in name]:
        if name != site.path(cut_name(newest.number)):
            del site.store.objects[name]


@pytest.mark.quick_cases("compact")
@pytest.mark.parametrize("policy", ["delete", "compact"])
def test_volumes_are_found_without_the_snapshot_that_names_them(policy: str) -> None:
    first = Site(2)
    first.create("orders", cleanup_policy=policy)
    first.write("orders", range(20))
    first.save()
    first.shut_down()
    only_newest_cut(first)
    topic_id = next(
        bytes.fromhex(name.split("/")[3]) for name in first.store.objects if name.endswith(".vol")
    )
    tail, piece = first.chain(topic_id)[0]
    first.flip(tail.name, piece.position + piece.length // 2)
    second = first.next(2)
    assert second.restore()[0] == f"{tail.name} is damaged or gone"
    assert second.read("orders") == (list(range(20)), [])


@pytest.mark.slow
def test_a_volume_of_a_compacted_topic_is_damaged() -> None:
    first = Site(3)
    first.create("prices", cleanup_policy="compact")
    first.create("other")
    first.write("prices", range(10))
    first.write("other", range(10))
    topic = first.topic_id("prices").hex()
    first.shut_down()
    (name,) = [name for name in first.store.objects if topic in name]
    first.flip(name.removeprefix(first.path("")), 60)
    second = first.next(2)
    assert second.restore() == ("prices[0] lacks the records at offsets 0 to 9",)
    second.write("prices", [10])
    assert second.read("prices") == ([10], [(0, 10)])
    assert second.read("other") == (list(range(10)), [])


@pytest.mark.slow
def test_damaged_metadata_is_restored_from_its_second_copy() -> None:
    first = three_cuts()
    tail, piece = first.chain(METADATA_TOPIC_ID)[0]
    first.flip(tail.name, piece.position + 20)
    second = first.next()
    assert second.restore() == (f"{tail.name} is damaged or gone",)
    assert second.read("orders") == (list(range(30)), [])


def lose_metadata(site: Site) -> None:
    site.remove(site.chain(METADATA_TOPIC_ID)[0][0].name)
    site.remove(SPARE)


def come_from_a_newer_release(site: Site) -> None:
    cut = replace(site.newest(), level=FEATURE_LEVEL_MAX + 1)
    site.store.write(site.path(cut_name(cut.number)), encode_cut(cut))


@pytest.mark.parametrize(
    ("spoil", "error"), [(lose_metadata, DamagedData), (come_from_a_newer_release, IncompatibleVersion)]
)
def test_an_archive_is_not_taken_over_if_nothing_can_be_restored(
    spoil: Callable[[Site], None], error: Any
) -> None:
    first = three_cuts()
    first.kill()
    spoil(first)
    before = dict(first.store.objects)
    second = first.next()
    with pytest.raises(error):
        second.restore()
    assert second.store.objects == before


@pytest.mark.slow
def test_an_aborted_transaction_stays_hidden_when_its_marker_is_lost() -> None:
    first = Site(4)
    first.create("orders")

    async def write(log: aio.Log) -> None:
        async with log.producer(transactional_id="t") as producer:
            for number in range(9):
                txn = await producer.transaction().begin()
                await (await txn.send("orders", b"", key=b"%d" % number))
                await (txn.abort() if number % 2 else txn.commit())

    first.ask(write)
    first.read("orders")
    first.save()
    topic_id = first.topic_id("orders")
    first.kill()
    objects = dict(first.store.objects)
    tail, piece = max(first.chain(topic_id), key=lambda each: each[1].entries_length)
    site = first
    for position in range(piece.position + 40, piece.position + piece.entries_length, 230):
        site.store.objects.clear()
        site.store.objects.update(objects)
        site.flip(tail.name, position)
        site = site.next()
        said = site.restore()
        numbers, _ = site.read("orders")
        assert set(numbers) <= {0, 2, 4, 6, 8}
        assert len(numbers) >= 4, (said, position - piece.position)


@pytest.mark.slow
def test_an_older_cut_is_restored_on_request() -> None:
    """The requested cut (cluster snapshot) is from before a previous restore. New records must still get
    higher offsets than any that were assigned after that restore.
    """
    first = three_cuts()
    older = first.newest().number
    first.write("orders", range(30, 40))
    first.save()
    second = first.next()
    second.restore()
    (highest,) = second.write("orders", [40])
    second.save()
    third = second.next()
    with pytest.raises(DataNotFound, match="no restore point 999"):
        third.restore(999)
    assert third.restore(older)[0].startswith(f"restore point {older} was asked for")
    assert third.read("orders") == (list(range(30)), [])
    assert third.write("orders", [41])[0] > highest


def test_an_interrupted_restore_resumes_from_the_same_cut() -> None:
    first = three_cuts()
    older = first.newest().number - 2
    first.remove(first.chain(first.topic_id("orders"))[-2][0].name)
    second = first.next()
    cut = second.run(second.takeover().take(0, take_over=True))
    with pytest.raises(DataDirError, match="was interrupted"):
        second.restore(older)
    assert second.restore() == cut.missing
    assert second.newest().number >= cut.number


def test_an_interrupted_restore_of_an_older_cut_is_not_mistaken_for_one_of_the_newest() -> None:
    second = three_cuts().next()
    newest = second.newest().number
    second.run(second.takeover(newest - 2).take(0, take_over=True))
    with pytest.raises(DataDirError, match="was interrupted"):
        second.restore(newest)


def test_a_live_cluster_is_taken_over_at_its_newest_cut_and_can_read_those_offsets() -> None:
    first = three_cuts()
    cluster_id, topic_id = first.cluster.plan.cluster_id, first.topic_id("orders")
    takeover = first.run(find_for(first, "other"))
    first.run(takeover.prepare())
    first.write("orders", range(30, 35))
    first.save()
    first.run(takeover.take(0, take_over=True))
    assert first.run(read_successor_offsets(first.bucket, cluster_id))[topic_id, 0] == 35


async def find_for(site: Site, cluster_id: str) -> Takeover:
    return Takeover(
        site.bucket, cluster_id, await find_cut(site.bucket, cluster_id, has_data=False, take_over=True)
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [1, 2, *(pytest.param(each, marks=pytest.mark.slow) for each in range(3, 40))]
)
def test_damage_to_any_object_loses_and_reports_only_its_own_records(seed: int) -> None:
    """Only the records in the damaged object are missing, and they are reported. The restored cluster can
    itself be restored.
    """
    rng, first = random.Random(seed), Site(seed, 1 + seed % 3)
    topics = {"plain": {}, "large": SMALL, "compacted": SMALL | {"cleanup_policy": "compact"}}
    # The sizes differ, so that the last bytes of a value identify its topic.
    sizes = {"plain": 10, "large": 60_000, "compacted": 60_100}
    for topic, config in topics.items():
        first.create(topic, **config)
    for start in range(0, 40, 10):
        for topic, size in sizes.items():
            first.write(topic, range(start, start + 10), size)
        first.ask(commit_all)
        first.save()
    first.shut_down() if rng.random() < 0.4 else first.kill()
    needed = {first.path(tail.name) for tail in first.newest().tails}
    if rng.random() < 0.5:
        only_newest_cut(first)
    name = rng.choice([n for n in first.store.objects if n in needed or n.endswith(".vol")])
    data, time_ms = first.store.objects.pop(name)
    at = rng.randrange(len(data))
    if (how := rng.randrange(3)) > 0:
        first.store.objects[name] = data[:at] + (bytes([data[at] ^ 4]) + data[at + 1 :]) * (how - 1), time_ms
    second = first.next(rng.randint(1, 3))
    said = " ".join(second.restore())
    found = {topic: second.read(topic) for topic in topics}
    for topic, (numbers, missing) in found.items():
        assert numbers == sorted(set(numbers))
        unreported = (
            set(range(40)) - set(numbers) - {n for start, end in missing for n in range(start, min(end, 40))}
        )
        assert not unreported or f"{topic}[0]" in said
        assert all(
            random.Random(n).randbytes(sizes[topic])[-10:] in data for n in set(range(40)) - set(numbers)
        )
        assert second.write(topic, [40])[0] >= 40
    second.ask(commit_all)
    second.save()
    third = second.next()
    third.restore()
    assert {topic: third.read(topic)[0] for topic in topics} == {t: [*n, 40] for t, (n, _) in found.items()}


async def commit_all(log: aio.Log) -> None:
    # A damaged archive may bring a member back, whose session has to end before the next one stops waiting.
    async with log.consumer("plain", group="billing", session_timeout_ms=10_000) as consumer:
        with suppress(CorruptBatch):
            await consumer.poll(5.0)
        await consumer.seek_to_end()
        await consumer.commit()


@pytest.mark.slow
def test_a_running_cluster_detects_a_flipped_bit_and_rewrites_the_object() -> None:
    first = Site(5)
    first.create("orders", **SMALL)
    first.write("orders", range(25), 60_000)
    first.cluster.loop.run_for(15)
    first.save()
    tail, piece = first.chain(first.topic_id("orders"))[-1]
    first.flip(tail.name, piece.position + piece.length + piece.entries_length - 1)
    (volume,) = [name for name in first.store.objects if name.endswith(".vol")]
    first.flip(volume.removeprefix(first.path("")), 1000)
    first.cluster.loop.run_for(SCAN_INTERVAL_S + 100)
    second = first.next()
    assert second.restore() == ()
    assert second.read("orders") == (list(range(25)), [])

"""Tests that restore a cluster from a damaged archive, after restarts, compactions or earlier restores."""

import pytest
from msgspec.structs import replace

from raftlog.archive.cuts import CutIndex, cut_name, encode_cut
from raftlog.record.frame import BATCH
from raftlog.record.gap import GAP_OFFSETS
from raftlog.state.metadata import METADATA_TOPIC_ID
from tests.broker.archiving.archive_kit import Site, close_clusters

pytestmark = pytest.mark.usefixtures(close_clusters.__name__)


def with_orders(count: int = 10, **config: object) -> Site:
    site = Site(1)
    site.create("orders", **config)
    site.write("orders", range(count))
    site.save()
    return site


def restart(site: Site) -> None:
    site.kill()
    site.cluster.start_all()


def damage_batch(site: Site, topic_id: bytes, which: int) -> None:
    """Flip a bit in the partition's batch number ``which``, as it is stored in the archive's newest
    snapshot.
    """
    pieces = site.run(CutIndex.read(site.bucket, site.newest()))
    entries = site.run(pieces.contents(topic_id, 0)).entries
    frame = bytes([each for each in entries if each.kind == BATCH][which].frame)
    for tail, _ in pieces.chain((topic_id, 0)):
        position = site.store.objects[site.path(tail.name)][0].find(frame)
        if position >= 0:
            site.flip(tail.name, position + len(frame) - 1)


@pytest.mark.slow
def test_the_last_lost_records_are_reported_although_other_entries_follow_them() -> None:
    first = with_orders()
    restart(first)  # The new leader appends an entry after the records.
    first.read("orders")
    first.save()
    damage_batch(first, first.topic_id("orders"), -1)
    second = first.next()
    assert "orders[0] may lack records from offset 9 on" in second.restore()
    assert second.read("orders") == (list(range(9)), [])


def test_records_dropped_by_a_restore_do_not_reappear_after_later_damage() -> None:
    first = with_orders(segment_bytes=1 << 20)
    older, topic_id = first.newest().number, first.topic_id("orders")
    first.write("orders", range(10, 20))
    first.shut_down()  # After the shutdown, one volume has all twenty records.
    second = first.next()
    second.restore(older)
    second.write("orders", range(20, 23))
    second.save()
    damage_batch(second, topic_id, -2)
    third = second.next()
    third.restore()
    assert third.read("orders")[0] == [*range(10), 20, 22]


@pytest.mark.slow
def test_offsets_grow_only_slightly_with_each_cut_that_is_tried() -> None:
    """Each restore of the older cut (cluster snapshot) makes the offsets and the Raft terms jump ahead. The
    jumps must stay small, because the leader epoch in a Kafka batch overflows after about 2,000 of the
    smallest jumps.
    """
    site = with_orders()
    older, offsets = site.newest().number, [9]
    for number in range(6):
        site = site.next()
        site.restore(older)
        offsets += site.write("orders", [number])
        if number % 3:
            site.save()
    gaps = [each // GAP_OFFSETS for each in offsets]
    assert gaps == sorted(set(gaps))
    assert gaps[-1] <= 4 * 6


@pytest.mark.slow
def test_a_completely_lost_partition_continues_after_all_its_gaps() -> None:
    site = with_orders()
    topic_id = site.topic_id("orders")
    for number in range(4):
        site = site.next()
        site.restore()
        (highest,) = site.write("orders", [number])
        site.save()
    site.kill()
    for tail, piece in site.chain(topic_id):
        data, time_ms = site.store.objects[site.path(tail.name)]
        size = piece.length + piece.entries_length
        wiped = data[: piece.position] + bytes(size) + data[piece.position + size :]
        site.store.objects[site.path(tail.name)] = wiped, time_ms
    site = site.next()
    site.restore()
    assert site.write("orders", [9])[0] // GAP_OFFSETS > highest // GAP_OFFSETS


@pytest.mark.slow
def test_a_copy_may_lag_behind_a_clean_stop() -> None:
    first = with_orders()
    first.shut_down()
    objects = first.store.objects
    objects.update({name.replace("a/", "b/", 1): each for name, each in objects.items()})
    second = first.next()
    second.restore()
    assert second.write("orders", [10]) == [10]
    there = second.next(url="sim://b")
    there.restore()
    assert there.write("orders", [11]) == [10 + GAP_OFFSETS]


def test_a_copy_that_predates_a_gap_in_the_original_reuses_the_offsets_after_that_gap() -> None:
    """A copy of the archive has no record of the offsets that were assigned after it was made, so a cluster
    restored from it assigns them again. docs/start/how-it-works.md states this limitation.
    """
    first = with_orders()
    first.kill()
    objects = first.store.objects
    objects.update({name.replace("a/", "b/", 1): each for name, each in objects.items()})
    second = first.next()
    second.restore()
    assert second.write("orders", [10]) == [10 + GAP_OFFSETS]
    there = second.next(url="sim://b")
    there.restore()
    assert there.write("orders", [11]) == [10 + GAP_OFFSETS]


def test_a_partition_omitted_from_the_cut_is_reported() -> None:
    first = with_orders()
    left_out = ((first.topic_id("orders"), 0),)
    first.kill()
    cut = replace(first.newest(), left_out=left_out)
    first.store.write(first.path(cut_name(cut.number)), encode_cut(cut))
    second = first.next()
    taken = second.run(second.takeover().take(0, take_over=True))
    assert second.restore() == taken.missing == ("orders[0] may lack records from offset 10 on",)


def test_the_spare_metadata_copy_may_lack_changes_made_just_before_a_clean_stop(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    first = with_orders()
    monkeypatch.setattr(first, "save", lambda: None)
    first.create("late")
    first.write("late", [0])
    first.shut_down()
    first.remove(first.chain(METADATA_TOPIC_ID)[0][0].name)
    second = first.next()
    said = " ".join(second.restore())
    assert "late" not in second.ask(lambda log: log.topics())
    assert "the metadata" in said


def test_volumes_of_a_later_compaction_replace_those_that_an_old_snapshot_names() -> None:
    first = Site(2)
    first.create("prices", cleanup_policy="compact", min_cleanable_dirty_ratio=0.01, segment_ms=1000)
    topic_id = first.topic_id("prices")
    first.write("prices", range(10))
    first.shut_down()
    replaced = [name for name in first.store.objects if name.endswith(".vol")]
    old_tails = first.newest().tails
    second = first.next()
    second.restore()
    second.write("prices", range(5, 15))
    second.cluster.loop.run_for(60)
    second.shut_down()
    newest = second.newest()
    # Remove the volumes that the second compaction replaced, as the cluster would after an hour. The first
    # cluster's log file (tail) stays, because other Raft groups still need it.
    for name in replaced:
        del second.store.objects[name]
    for name in [name for name in second.store.objects if "/tails/" in name]:
        if name not in {second.path(tail.name) for tail in (*old_tails, *newest.tails)}:
            del second.store.objects[name]
    tail, piece = second.chain(topic_id)[0]
    second.flip(tail.name, piece.position + piece.length // 2)
    third = second.next()
    third.restore()
    assert third.read("prices") == (list(range(15)), [])

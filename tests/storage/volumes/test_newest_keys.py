"""Compaction uses a bounded amount of memory for keys, however many there are, and each run uses that memory
efficiently.
"""

from raftlog.storage.volumes.newest_keys import BUCKETS, BitSet, NewestKeys

ENTRY_BYTES = 24
BATCH = 50


def test_keys_that_do_not_fit_into_memory_take_several_passes() -> None:
    keys, limit = 8000, 2000
    kept, first, runs = BitSet(), 0, 0
    while first < BUCKETS:
        newest = NewestKeys(first, limit * ENTRY_BYTES)
        for start in range(0, 2 * keys, BATCH):
            newest.add([(b"%d" % (number % keys), number) for number in range(start, start + BATCH)])
            assert sum(map(len, newest._buckets)) <= limit * ENTRY_BYTES
        newest.finish(kept)
        first = newest.end
        runs += 1
    assert kept.mask(0, 2 * keys) == (1 << keys) - 1 << keys, (
        "only the second record of each key should be kept"
    )
    assert keys // limit < runs <= 2 * keys // limit

"""Implements ``early="batch"``, which writes each changed window once for each transaction.

The calls compute and check early results as for ``early=True``, so a result that cannot be written fails its
record in the same way. Each result then replaces the window's previous one in ``Store.early_results``, where
it waits for the commit.
"""

from operator import itemgetter

from raftlog.client.producer.headers import size_of
from raftlog.processing.event_time.partition import PartitionState
from raftlog.processing.item import Item, OutputRun
from raftlog.processing.stored_state.store import EarlyResult
from raftlog.record.types import Record


def keep_latest(part: PartitionState, key: bytes, result: EarlyResult) -> None:
    """Replace the early result of one of a key's windows. Its JSON begins with the window's start and end."""
    value = result[0]
    window_bounds, _, _ = value.partition(b'"value"')
    part.store.early_results[key, window_bounds] = result


def early_items(part: PartitionState) -> list[Item[Record]]:
    """Return the item with the early results for a partition's next commit, unless there are none."""
    # A window that the watermark has passed needs no early result. Its final one is in this transaction, or
    # follows in the next.
    time_of = itemgetter(2)
    results = [result for result in part.store.early_results.values() if time_of(result) >= part.watermark]
    if not results:
        return []

    results.sort(key=time_of)
    values, keys, times, headers = map(list, zip(*results, strict=True))
    longest = max(map(len, values)) + max(map(len, filter(None, keys)), default=0)
    longest += max((size_of([*pairs]) for pairs in filter(None, headers)), default=0)
    run = OutputRun(values=values, keys=keys, times=times, headers=headers, longest=longest)

    # The function ``key=`` may return None, but only outputs with keys can be sent in bulk.
    outputs = list(run) if None in keys else run
    return [Item(part.timer_record(times[0], b""), outputs=outputs, kind="early", size=len(run))]

"""Checks the rules that all aggregates follow. A new one is tested as soon as ``raftlog.agg`` has it."""

import json
import random
import sys

import pytest

from raftlog import Record, agg, windows
from raftlog.processing.aggregates.aggregate_set import AggregateSet
from raftlog.processing.aggregates.aggregates import BUILT_IN, result_of
from raftlog.processing.aggregates.blocks import decode_block
from tests.processing.aggregates.aggregates_kit import EVERY

each_aggregate = pytest.mark.parametrize("name", EVERY)


def added(aggregates, rows):
    """Add pairs of a time and a value one at a time, and store the accumulator as JSON after each."""
    stored = aggregates.empty
    for at, x in rows:
        stored = json.loads(json.dumps(aggregates.add(stored, Record("in", 0, 0, at, b"", {"x": x}))))
    return stored


def random_rows(rng, count):
    return [(rng.randrange(9), rng.choice([None, rng.randrange(-50, 50)])) for _ in range(count)]


def test_each_function_of_agg_has_an_aggregate_with_its_name():
    assert set(BUILT_IN) == set(agg.__all__) - {"Aggregate"}
    assert all(repr(each).startswith(f'{name}("x"') for name, each in EVERY.items())


@each_aggregate
def test_a_merge_equals_adding_all_values_and_changes_neither_part(name):
    rng, aggregates = random.Random(1), AggregateSet(EVERY[name])
    for _ in range(50):
        rows = [random_rows(rng, rng.randrange(6)) for _ in range(2)]
        parts = [added(aggregates, each) for each in rows]
        expected = result_of(added(aggregates, rows[0] + rows[1]))
        assert result_of(aggregates.merge(*parts)) == pytest.approx(expected)
        assert parts == [added(aggregates, each) for each in rows]


@pytest.mark.parametrize("name", [name for name in EVERY if name != "collect"])  # A list would keep doubling.
@pytest.mark.parametrize("signs", [(1, 1), (1, -1)], ids=str)
def test_merging_values_of_the_safe_magnitude_never_overflows(name, signs):
    aggregates = AggregateSet(EVERY[name])
    largest = EVERY[name]._magnitude_max or sys.float_info.max
    if float not in EVERY[name]._types:
        largest = int(largest)
    assert not list(aggregates.too_large([[largest]]))
    total = aggregates.merge(*(added(aggregates, [(0, sign * largest)]) for sign in signs))
    for _ in range(60):
        total = aggregates.merge(total, total)
    assert abs(result_of(total)) <= sys.float_info.max


@each_aggregate
@pytest.mark.parametrize("bytes_max", [100, 10**6])
def test_blocks_add_up_to_the_same_results_however_they_are_cut_and_merged(name, bytes_max):
    rng, aggregates = random.Random(1), AggregateSet(EVERY[name])
    rows = [(b"%d" % rng.randrange(5), at, x and rng.choice([x, x << 70])) for at, x in random_rows(rng, 900)]
    blocks = []
    for some in (rows[:10], rows[10:20], rows[20:]):
        keys, times, values = zip(*some, strict=True)
        block = aggregates.shrunk(aggregates.block_of(keys, times, [values]))
        shares = block.cut([rng.randrange(3) for _ in block.keys]).values()
        blocks += [decode_block(piece) for share in shares for piece in share.pieces(bytes_max)]

    later, totals = aggregates.totals(has_start=False), aggregates.totals()
    for block in blocks[3:]:
        later.add(block)
    for block in [*blocks[:3], *later.block().by_key()]:
        totals.add(decode_block(block.encode()))
    found = dict(zip(totals.numbers, totals.results()[repr(EVERY[name])], strict=True))
    assert found == {
        key: result_of(added(aggregates, [row[1:] for row in rows if row[0] == key])) for key in found
    }


@each_aggregate
def test_a_reader_of_the_state_can_rebuild_it_from_its_stored_name(name):
    window = windows.hopping("1h", "1m", {"a `(b)`": EVERY[name], "n": agg.count()})
    assert AggregateSet.of_identity(window.identity).identity == window.aggregates.identity


def test_a_subclass_is_rejected_with_advice():
    with pytest.raises(TypeError, match="pass a function and initial="):
        type("Squares", (agg.Aggregate,), {})

"""The table of committed ids of ``log.once``, whose older ids are packed."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftlog.broker.replication.snapshot_transfer import SNAPSHOT_BYTES_MAX
from raftlog.config import BrokerConfig
from raftlog.errors import ConfigError
from raftlog.state import once_ids
from raftlog.state.once_ids import CommittedOnceIds, OnceCommit
from tests.random_inputs import examples

NOW_MS = 1_800_000_000_000


def filled(count):
    table = CommittedOnceIds()
    for number in range(count):
        table.add(str(number), OnceCommit(NOW_MS + number, 2**40 + number, 0))
    return table


@settings(max_examples=examples(100))
@given(st.lists(st.tuples(st.sampled_from(["add", "add", "pack", "expire", "restore"]), st.integers(0, 9))))
def test_the_table_behaves_like_a_dict_and_leaves_its_copies_unchanged(steps):
    table, model, now_ms, added = CommittedOnceIds(), {}, NOW_MS, 0
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(once_ids, "_BUCKET_BITS", 1)  # Let few ids share a bucket.
        for step, number in steps:
            copy, before = table.copy(), dict(model)
            if step == "add":
                now_ms, added = now_ms + number // 3, added + 1
                table.add(str(added), OnceCommit(now_ms, 1, 1))
                model[str(added)] = now_ms
            elif step == "pack":
                table.pack(number)
            elif step == "expire":
                table.expire(now_ms - number)
                model = {name: at for name, at in model.items() if at >= now_ms - number}
            else:
                table = CommittedOnceIds.decode(*table.encode())
            for each, expected in ((table, model), (copy, before)):
                found = {str(name): each.find(str(name)) for name in range(added + 1)}
                assert {name: commit.time_ms for name, commit in found.items() if commit} == expected
                assert (len(each), each.oldest_ms()) == (len(expected), min(expected.values(), default=None))


def test_bytes_that_span_two_fields_are_not_taken_for_an_id():
    number, kept = once_ids._bucket_and_end(once_ids._digest("x"))
    decoy = bytes(5) + kept + bytes(1)
    assert CommittedOnceIds.decode(b"", b"", {number: decoy}).find("x") is None
    assert CommittedOnceIds.decode(b"", b"", {number: decoy + (7).to_bytes(6) + kept}).find("x").time_ms == 7


def test_a_follower_accepts_a_snapshot_with_the_most_ids_that_are_allowed():
    highest = BrokerConfig(once_ids_max=32_000_000).once_ids_max
    with pytest.raises(ConfigError):
        BrokerConfig(once_ids_max=highest + 1)
    assert highest * once_ids._PACKED_BYTES < SNAPSHOT_BYTES_MAX - 20_000_000

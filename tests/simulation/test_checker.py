"""The checker finds every kind of anomaly in constructed histories, and none in correct ones."""

from collections.abc import Callable

import pytest

from simulator.checks.anomalies import Kind
from simulator.checks.checker import check
from simulator.checks.history import History, Outcome, Send
from tests.simulation.simulation_kit import (
    BAD,
)

VALUES = [b"a", b"b", b"c", b"d"]


def good() -> History:
    """Return a correct history: one producer, four values at offsets 0 to 3, one consumer, and two identical
    replicas."""
    history = History()
    for offset, value in enumerate(VALUES):
        history.sends[value] = Send("p", "t/0", value, Outcome.OK, offset, 1.0)
    rows = list(enumerate(VALUES))
    history.polls["c", "t/0"] = list(rows)
    history.finals["replica 1", "t/0"] = list(rows)
    history.finals["replica 2", "t/0"] = list(rows)
    return history


def kinds(history: History) -> set[Kind]:
    return {anomaly.kind for anomaly in check(history)}


@pytest.mark.parametrize(("spoil", "kind"), BAD, ids=[spoil.__name__ for spoil, _ in BAD])
def test_every_anomaly_is_flagged(spoil: Callable[[History], None], kind: Kind) -> None:
    history = good()
    spoil(history)
    assert kind in kinds(history)


def test_a_good_history_has_no_anomaly() -> None:
    assert check(good()) == []


def test_permitted_behaviour_is_not_flagged() -> None:
    """None of these is an anomaly: interleaved producers, sends with an unknown outcome (written or not), a
    failed send, and an unfinished send.
    """
    history = good()
    history.sends[b"b"].producer = "q"
    history.sends[b"b"].outcome = Outcome.UNKNOWN
    history.sends[b"e"] = Send("p", "t/0", b"e", Outcome.UNKNOWN)
    history.sends[b"f"] = Send("p", "t/0", b"f", Outcome.FAILED)
    history.sends[b"g"] = Send("p", "t/0", b"g")
    history.polls["c", "t/0"].pop()  # a consumer may be behind
    assert check(history) == []


def without_the_first_two() -> History:
    """Return a history in which retention removed offsets 0 and 1, so a consumer at offset 1 resumes at 2."""
    history = good()
    history.starts["t/0"] = [0, 2]
    history.polls["c", "t/0"] = [(0, b"a"), (2, b"c"), (3, b"d")]
    for row in history.finals.values():
        del row[:2]
    return history


def test_records_removed_by_retention_may_be_missing() -> None:
    history = without_the_first_two()
    assert check(history) == []
    history.finals["replica 1", "t/0"].insert(0, (1, b"b"))  # this replica has dropped fewer records
    assert check(history) == []
    history.polls["d", "t/0"] = [(2, b"c")]
    assert check(history) == []


def test_above_the_log_start_nothing_may_be_missing() -> None:
    history = without_the_first_two()
    del history.finals["replica 2", "t/0"][0]
    assert kinds(history) == {Kind.LOST_WRITE, Kind.POLL_SKIP}
    history = without_the_first_two()
    history.starts["t/0"] = [0, 1]
    assert kinds(history) == {Kind.LOST_WRITE, Kind.POLL_SKIP}


def test_consumer_may_skip_only_to_a_log_start_offset() -> None:
    history = without_the_first_two()
    history.starts["t/0"] = [0, 3]
    assert kinds(history) == {Kind.POLL_SKIP}


def test_gap_of_any_size_is_flagged() -> None:
    """The checker once ran out of memory by listing all offsets of a gap."""
    history = good()
    history.sends[b"e"] = Send("p", "t/0", b"e", Outcome.OK, 1 << 37, 1.0)
    for row in (*history.polls.values(), *history.finals.values()):
        row.append((1 << 37, b"e"))
    assert kinds(history) == {Kind.POLL_SKIP, Kind.SEND_SKIP}


def test_the_realtime_lag_is_reported() -> None:
    history = good()
    history.seen_at = {b"a": 1.5, b"b": 3.25}
    assert history.lag_seconds == 2.25

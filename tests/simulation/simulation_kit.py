"""Histories with one fault each, which the simulator's checker must find."""

from collections.abc import Callable

from simulator.checks.anomalies import Kind
from simulator.checks.history import History, Outcome, Send


def one_offset_two_values(history: History) -> None:
    history.sends[b"x"] = Send("q", "t/0", b"x", Outcome.UNKNOWN)
    history.finals["replica 2", "t/0"][3] = (3, b"x")


def acknowledged_elsewhere(history: History) -> None:
    history.sends[b"a"].offset = 7


def stands_twice(history: History) -> None:
    for row in history.finals.values():
        row.append((4, b"b"))


def lost_below_the_end(history: History) -> None:
    history.finals["replica 1", "t/0"] = [(0, b"a"), (1, b"b"), (3, b"d")]


def lost_by_one_replica_after_a_poll(history: History) -> None:
    history.sends[b"c"].outcome = Outcome.UNKNOWN
    history.finals["replica 2", "t/0"] = [(0, b"a"), (1, b"b"), (3, b"d")]


def acknowledged_and_gone(history: History) -> None:
    history.polls.clear()
    for row in history.finals.values():
        row.pop()


def one_replica_is_short(history: History) -> None:
    history.finals["replica 2", "t/0"].pop()


def one_replica_is_empty(history: History) -> None:
    history.finals["replica 2", "t/0"].clear()


def failed_and_there(history: History) -> None:
    history.sends[b"d"].outcome = Outcome.FAILED


def nobody_sent_it(history: History) -> None:
    del history.sends[b"d"]


def in_the_wrong_partition(history: History) -> None:
    history.sends[b"d"] = Send("p", "t/1", b"d", Outcome.UNKNOWN)


def poll_with_a_gap(history: History) -> None:
    del history.polls["c", "t/0"][1]


def poll_that_begins_late(history: History) -> None:
    del history.polls["c", "t/0"][0]


def poll_that_steps_back(history: History) -> None:
    history.polls["c", "t/0"].append((2, b"c"))


def poll_that_repeats(history: History) -> None:
    history.polls["c", "t/0"].append((3, b"d"))


def sent_in_another_order(history: History) -> None:
    sends = history.sends
    history.sends = {value: sends[value] for value in (b"a", b"c", b"b", b"d")}


BAD: list[tuple[Callable[[History], None], Kind]] = [
    (one_offset_two_values, Kind.INCONSISTENT_OFFSETS),
    (acknowledged_elsewhere, Kind.DUPLICATE),
    (stands_twice, Kind.DUPLICATE),
    (lost_below_the_end, Kind.LOST_WRITE),
    (lost_by_one_replica_after_a_poll, Kind.LOST_WRITE),
    (acknowledged_and_gone, Kind.UNSEEN),
    (one_replica_is_short, Kind.UNSEEN),
    (one_replica_is_empty, Kind.UNSEEN),
    (failed_and_there, Kind.ABORTED_READ),
    (nobody_sent_it, Kind.GARBAGE_READ),
    (in_the_wrong_partition, Kind.GARBAGE_READ),
    (poll_with_a_gap, Kind.POLL_SKIP),
    (poll_that_begins_late, Kind.POLL_SKIP),
    (poll_that_steps_back, Kind.NON_MONOTONIC_POLL),
    (poll_that_repeats, Kind.NON_MONOTONIC_POLL),
    (sent_in_another_order, Kind.NON_MONOTONIC_SEND),
]

"""The checker of compacted topics must find each anomaly, and nothing in a good history."""

from collections import Counter

from tests.published.history import Event
from tests.published.table_checker import check_tables

A, B, C = (0, 0, "a", "w:0"), (0, 1, "b", "w:1"), (0, 2, "a", "w:2")


def written(t: float, record: tuple[int, int, str, str]) -> Event:
    partition, offset, key, value = record
    fields = {"partition": partition, "offset": offset, "key": key, "value": value}
    return {"kind": "acknowledged", "who": "w", "topic": "k", "t": t, **fields}


def deleting(t: float, key: str) -> Event:
    return {"kind": "deleting", "who": "w", "topic": "k", "t": t, "key": key}


def table(since: float, t: float, *rows: tuple[int, int, str, str]) -> Event:
    return {"kind": "table", "who": "r", "topic": "k", "since": since, "t": t, "rows": list(rows)}


def anomalies(*events: Event) -> Counter[str]:
    return check_tables(sorted(events, key=lambda event: event["t"]), "k").anomalies


WRITTEN = [written(1, A), written(2, B), written(3, C)]


def test_a_table_with_the_newest_value_of_each_key_passes() -> None:
    assert not anomalies(*WRITTEN, table(4, 5, A, B, C))
    assert not anomalies(*WRITTEN, table(4, 5, B, C))


def test_losing_the_newest_value_of_a_key_is_flagged() -> None:
    assert anomalies(*WRITTEN, table(4, 5, C)) == {"lost": 1}


def test_an_older_value_that_reappears_is_flagged() -> None:
    assert anomalies(*WRITTEN, table(4, 5, A, B)) == {"returned": 1}


def test_a_deleted_value_that_reappears_is_flagged() -> None:
    deletion = (0, 3, "b", "")
    assert not anomalies(*WRITTEN, written(4, deletion), table(5, 6, C))
    assert not anomalies(*WRITTEN, written(4, deletion), table(5, 6, C, deletion))
    assert anomalies(*WRITTEN, written(4, deletion), table(5, 6, B, C)) == {"returned": 1}


def test_write_during_a_read_may_compact_away_earlier_records() -> None:
    assert not anomalies(*WRITTEN, written(5, (0, 3, "b", "w:3")), table(4, 6, C))
    assert not anomalies(*WRITTEN, table(1.5, 6, A))


def test_a_write_that_failed_may_have_deleted_a_key() -> None:
    failed = {"kind": "failed", "who": "w", "topic": "k", "t": 3.5, "key": "b", "value": "", "maybe": True}
    assert not anomalies(*WRITTEN, failed, table(4, 5, C))


def test_a_tombstone_of_a_killed_writer_may_have_deleted_its_key() -> None:
    assert not anomalies(*WRITTEN, deleting(3.5, "b"), table(4, 5, C))
    assert anomalies(*WRITTEN, deleting(3.5, "a"), table(4, 5, C)) == {"lost": 1}
    assert anomalies(*WRITTEN, deleting(3.5, "a"), table(4, 5, A, B)) == {"returned": 1}
    assert anomalies(*WRITTEN, table(4, 5, C), deleting(6, "b")) == {"lost": 1}


def test_an_answered_tombstone_does_not_excuse_the_loss_of_a_later_value() -> None:
    deleted = [deleting(3.5, "b"), written(4, (0, 3, "b", ""))]
    assert anomalies(*WRITTEN, *deleted, written(5, (0, 4, "b", "w:4")), table(6, 7, C)) == {"lost": 1}


def test_an_offset_holds_two_values() -> None:
    assert anomalies(*WRITTEN, table(4, 5, A, (0, 1, "b", "w:9"), C)) == {"inconsistent offset": 1}
    other = (0, 7, "c", "w:7")
    assert anomalies(*WRITTEN, table(4, 5, B, C, other), table(5, 6, B, C, (0, 7, "c", "w:8")))


def test_a_read_that_moves_backwards_is_flagged() -> None:
    assert anomalies(*WRITTEN, table(4, 5, B, A, C)) == {"went back": 1}

"""Tests that the checker reports each kind of anomaly in a faulty history, and none in a correct one."""

from collections import Counter
from itertools import count
from pathlib import Path

import pytest

from tests.published.checker import check, check_copies
from tests.published.history import Event, History, load, merge

TRANSACTION = [(0, 4, "x:1:0:2"), (0, 5, "x:1:1:2")]
RECORDS = [(0, 0, "w:0"), (0, 1, "w:1"), (0, 2, "w:2"), *TRANSACTION]


class Story:
    """Builds a history event by event. It starts with three acknowledged records and a committed
    transaction.
    """

    def __init__(self) -> None:
        self._times = count()
        self.events: list[Event] = []
        for partition, offset, value in RECORDS[:3]:
            self.tell("acknowledged", "w", partition=partition, offset=offset, value=value)
        for step in ("began", "committing", "committed"):
            self.tell(step, "x", transaction="x:1")

    def tell(self, kind: str, who: str, **fields: object) -> Story:
        self.events.append({"kind": kind, "who": who, "t": float(next(self._times)), **fields})
        return self

    def read(self, who: str, *records: tuple[int, int, str], **fields: object) -> Story:
        return self.tell("read", who, records=list(records), **fields)

    def anomalies(self, *last: list[tuple[int, int, str]]) -> Counter[str]:
        """Return the anomalies that the checker finds, given these last reads."""
        reads: dict[str, list[Event]] = {
            f"last{number}": [{"kind": "read", "records": records}, {"kind": "end"}]
            for number, records in enumerate(last or [RECORDS])
        }
        return check(self.events, reads).anomalies


def test_a_good_history_has_no_anomaly() -> None:
    story = Story().tell("opened", "r").read("r", *RECORDS[:2]).read("r", *RECORDS[2:])
    story.tell("failed", "w", partition=0, value="w:3", error="RequestTimeout", maybe=True)
    story.tell("opened", "m", group="g").read("m", *RECORDS[:2], group="g")
    story.tell("position committed", "m", group="g", at={"t/0": 2})
    story.tell("positions", "watcher", group="g", since=99, at={"t/0": 2})
    story.tell("positions", "watcher", group="g", since=99, at={"t/0": 2, "t/1": 0})
    assert story.anomalies(RECORDS, RECORDS) == Counter()
    found = check(story.events, {"last": [{"kind": "read", "records": RECORDS}, {"kind": "end"}]})
    assert (found.acknowledged, found.transactions, found.gap_s) == (3, 1, 1.0)


def test_an_acknowledged_record_is_lost() -> None:
    assert Story().anomalies(RECORDS, [RECORDS[0], *RECORDS[2:]]) == {"lost": 1}


def test_a_committed_transaction_is_lost() -> None:
    assert Story().anomalies(RECORDS[:3]) == {"lost": 1}


def test_a_failed_record_may_be_present_or_absent() -> None:
    story = Story().tell("failed", "w", partition=0, value="w:3", error="RequestTimeout", maybe=True)
    assert not story.anomalies([*RECORDS, (0, 7, "w:3")])


def test_an_acknowledgement_without_an_offset() -> None:
    story = Story().tell("acknowledged", "w", partition=0, offset=None, value="w:3")
    assert not story.anomalies([*RECORDS, (0, 7, "w:3")])
    assert story.anomalies() == {"lost": 1}


def test_a_duplicated_record_is_flagged() -> None:
    assert Story().anomalies([*RECORDS, (0, 6, "w:1")]) == {"doubled": 1}


def test_an_offset_holds_two_values() -> None:
    assert Story().anomalies(RECORDS, [(0, 0, "w:9"), *RECORDS[1:]])["inconsistent offset"] == 1


def test_an_acknowledgement_names_another_offset() -> None:
    story = Story().tell("acknowledged", "w", partition=0, offset=4, value="w:3")
    assert story.anomalies([*RECORDS, (0, 6, "w:3")])["inconsistent offset"] == 1


def test_a_writers_records_are_reordered() -> None:
    story = Story()
    story.tell("acknowledged", "w", partition=0, offset=7, value="w:3")
    story.tell("acknowledged", "w", partition=0, offset=6, value="w:4")
    assert story.anomalies([*RECORDS, (0, 6, "w:4"), (0, 7, "w:3")]) == {"reordered": 1}


def test_a_transaction_is_torn() -> None:
    assert Story().anomalies(RECORDS[:4]) == {"torn": 1}


@pytest.mark.parametrize("steps", [["began"], ["began", "aborted"], ["began", "committing", "aborted"]])
def test_a_transaction_that_did_not_commit_is_visible(steps: list[str]) -> None:
    story = Story()
    for step in steps:
        story.tell(step, "y", transaction="y:1")
    assert not story.anomalies()
    assert story.anomalies([*RECORDS, (0, 7, "y:1:0:1")]) == {"aborted read": 1}


def test_the_outcome_of_a_transaction_is_unknown() -> None:
    story = Story().tell("began", "y", transaction="y:1").tell("committing", "y", transaction="y:1")
    assert not story.anomalies()
    assert not story.anomalies([*RECORDS, (0, 7, "y:1:0:1")])


def test_record_that_a_reader_saw_is_gone() -> None:
    story = Story().tell("opened", "r").read("r", *RECORDS, (0, 7, "v:0"))
    assert story.anomalies() == {"vanished": 1}


def test_a_reader_of_uncommitted_records_sees_aborted_ones() -> None:
    aborted = (0, 7, "y:1:0:1")
    assert not Story().tell("opened", "r", uncommitted=True).read("r", *RECORDS, aborted).anomalies()
    assert Story().tell("opened", "r").read("r", *RECORDS, aborted).anomalies() == {"vanished": 1}


def test_a_reader_skips_a_record() -> None:
    assert Story().tell("opened", "r").read("r", RECORDS[0], RECORDS[2]).anomalies() == {"skipped": 1}
    assert Story().tell("opened", "r").read("r", RECORDS[1]).anomalies() == {"skipped": 1}


def test_a_reader_that_moves_backwards_is_flagged() -> None:
    story = Story().tell("opened", "r").read("r", *RECORDS[:2]).read("r", *RECORDS[1:])
    assert story.anomalies() == {"went back": 1}


def test_reader_that_restarts_may_read_everything_again() -> None:
    story = Story().tell("opened", "r").read("r", *RECORDS[:2]).tell("opened", "r").read("r", *RECORDS)
    assert not story.anomalies()


def test_a_group_position_that_moves_backwards_is_flagged() -> None:
    story = Story()
    story.tell("positions", "watcher", group="g", since=10, at={"t/0": 3})
    story.tell("positions", "watcher", group="g", since=11, at={"t/0": 2})
    assert story.anomalies() == {"went back": 1}


def test_a_groups_position_is_forgotten() -> None:
    story = Story()
    story.tell("positions", "watcher", group="g", since=10, at={"t/0": 3, "t/1": 1})
    story.tell("positions", "watcher", group="g", since=11, at={"t/1": 1})
    story.tell("positions", "watcher", group="another", since=11, at={})
    assert story.anomalies() == {"forgotten": 1}


def test_committed_offset_is_below_an_acknowledged_commit() -> None:
    story = Story().read("m", *RECORDS[:3], group="g")
    story.tell("position committed", "m", group="g", at={"t/0": 3})
    told = story.events[-1]["t"]
    story.tell("positions", "watcher", group="g", since=told - 0.5, at={"t/0": 2})
    assert not story.anomalies()  # The query began before the commit was acknowledged.
    story.tell("positions", "watcher", group="g", since=told + 0.5, at={"t/0": 2})
    assert story.anomalies() == {"went back": 1}


def test_a_group_that_skips_a_record_is_flagged() -> None:
    story = Story().read("m", RECORDS[0], RECORDS[2], group="g")
    story.tell("position committed", "m", group="g", at={"t/0": 3})
    assert story.anomalies() == {"not processed": 1}
    assert not story.read("another", RECORDS[1], group="g").anomalies()


def test_a_final_read_that_does_not_end_is_flagged() -> None:
    assert check(Story().events, {"last": [{"kind": "read", "records": RECORDS}]}).anomalies == {"unread": 1}


def test_other_topics_are_left_out() -> None:
    story = Story().tell("acknowledged", "w", topic="another", partition=0, offset=0, value="w:7")
    assert (
        not story.tell("opened", "r", topic="another").read("r", (0, 9, "w:8"), topic="another").anomalies()
    )


def test_records_removed_by_retention_are_not_reported_as_lost() -> None:
    story = (
        Story()
        .tell("opened", "early")
        .read("early", *RECORDS)
        .tell("opened", "late")
        .read("late", *RECORDS[2:])
    )
    last: dict[str, list[Event]] = {"last": [{"kind": "read", "records": RECORDS[2:]}, {"kind": "end"}]}
    assert check(story.events, last).anomalies
    assert not check(story.events, last, starts={0: 2}).anomalies
    assert check(story.events, last, starts={0: 1}).anomalies


def test_copied_topic_must_have_each_record_once() -> None:
    def topic(*values: str) -> list[Event]:
        return [{"kind": "read", "records": [(0, offset, value) for offset, value in enumerate(values)]}]

    assert not check_copies(topic("a", "b"), topic("b", "a")).anomalies
    assert check_copies(topic("a", "b"), topic("b")).anomalies == {"lost": 1}
    assert check_copies(topic("a", "b"), topic("b", "a", "b")).anomalies == {"doubled": 1}


def test_histories_of_killed_clients(tmp_path: Path) -> None:
    for name in ("a", "b"):
        history = History(tmp_path / name)
        history.note("trouble", error=name)
        history.close()
    with (tmp_path / "a").open("a") as file:
        file.write('{"kind":"tro')
    events = merge((name, load(tmp_path / name)) for name in ("b", "a"))
    assert [(event["who"], event["error"]) for event in events] == [("a", "a"), ("b", "b")]

"""Flink and raftlog process the same out-of-order flight data, and must agree on results and late records.

``EventTime.java`` describes how Flink is run. ``raftlog.EventTime`` lists the differences.
"""

from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from raftlog import EventTime, Output, regroup
from raftlog.testing import LocalCluster
from tests.event_time_cases import CASES, HOUR, Case, results_in
from tests.kafka.kafka_programs import Programs

Results = Counter[tuple[Any, ...]]


REGROUPED = {name: replace(CASES[name], lateness_ms=24 * HOUR) for name in ("tumbling-hour", "as-of-weather")}
"""No flight is a day late. Behind a regrouping, timing decides which records are late, in Flink too."""


def run_flink(folder: Path, cases: dict[str, Case]) -> None:
    """Run these cases in one JVM, and leave the results of each in a file."""
    for name, case in cases.items():
        first = case.kind, case.lateness_ms, *case.spans_ms, case.how or ""
        (folder / name).write_text(
            "".join(f"{' '.join(map(str, each))}\n" for each in (first, *case.events()))
        )
    programs = Programs(folder, "flink_event_time", flink="2.3.0")
    with programs.start("EventTime", *cases, java_options=["-Xmx1g"]) as process:
        assert process.wait() == 0, (folder / "EventTime.txt").read_text()


@pytest.fixture(scope="module")
def flink_folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    run_flink(folder := tmp_path_factory.mktemp("flink"), CASES)
    return folder


def results_of_flink(path: Path, case: Case) -> Results:
    rows = []
    for kind, *words in map(str.split, path.read_text().splitlines()):
        if kind == "window":
            rows.append((kind, words[0], *map(int, words[1:4]), *sorted(map(int, words[4:]))))
        else:
            rows.append((kind, *(None if each == "null" else int(each) for each in words)))
    if case.kind == "as_of":
        # Flink 2.3 joins a late record with whichever version of the table it still has. FLINK-39719 makes
        # later releases drop such a record, and raftlog's join writes it to the topic for late records.
        late = {row[2] for row in rows if row[0] == "late"}
        rows = [row for row in rows if row[0] == "late" or row[1] not in late]
    return Counter(rows)


def results_of_raftlog(case: Case) -> Results:
    with LocalCluster() as cluster:
        log, sources = cluster.log, case.topics("in")
        for topic in (*sources, "out"):
            log.create_topic(topic, partitions=1)
        time = EventTime(f"{case.lateness_ms}ms")
        # At its first start, a join loads its whole table before anything else, so no row is late. Flink gets
        # the rows in between the other records, as a join does that has already started.
        first, *later = case.events()
        with log.producer() as producer:
            first.send(producer, sources)
        log.process(sources, "out", "g", case.function(), until="end", event_time=time).wait()
        with log.producer() as producer:
            for event in later:
                event.send(producer, sources)
        # A drain finds no record late, so it only closes what is left.
        stats = log.process(sources, "out", "g", case.function(), until="end", event_time=time).wait()
        log.process(sources, "out", "g", case.function(), until="drain", event_time=time).wait()
        # The results of Flink's SQL joins have no timestamps.
        found = results_in(log, "out", with_pair_times=(case.kind, case.how) == ("interval", "inner"))
        with log.consumer("g.late") as consumer:
            late = [
                ("late", sources.index(dict(each.headers)["late.topic"].decode()), int(each.value or 0))
                for each in consumer.records(until="end")
            ]
        assert stats.late == len(late)
        # Flink has no output for rows of a table that come late. Both systems apply them.
        return found + Counter(row for row in late if (case.kind, row[1]) != ("as_of", 1))


@pytest.mark.parametrize("name", CASES)
def test_results_and_late_records_equal_those_of_flink(
    name: str, flink_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Some records are far enough ahead to be outliers, which advance only Flink's watermark.
    monkeypatch.setattr("raftlog.processing.event_time.clock.JUMP_MS", 2**50)
    expected = results_of_flink(flink_folder / f"{name}.out", CASES[name])
    kinds = Counter(row[0] for row in expected.elements())
    print(f"{name}: {len(CASES[name].events())} records, {dict(kinds)}")
    assert len(kinds) == 2, "a case must have both results and late records"
    found = results_of_raftlog(CASES[name])
    missing, surplus = list(expected - found), list(found - expected)
    assert (len(missing), len(surplus)) == (0, 0), f"missing: {missing[:5]}, surplus: {surplus[:5]}"


@pytest.mark.parametrize("name", REGROUPED)
def test_regrouped_results_equal_those_of_flink(name: str, tmp_path: Path) -> None:
    """The flights are keyed by their numbers, and ``regroup`` does what ``keyBy`` does for Flink."""
    case = REGROUPED[name]
    run_flink(tmp_path, {name: case})
    expected = results_of_flink(tmp_path / f"{name}.out", case)
    with LocalCluster() as cluster:
        log, topics = cluster.log, case.topics("in")
        for topic, partitions in zip(("out", *topics), (1, 3, 2), strict=False):
            log.create_topic(topic, partitions)
        with log.producer() as producer:
            for event in case.events():
                if event.input:
                    event.send(producer, topics)
                else:
                    value = f"{event.key} {event.id}".encode()
                    producer.send(topics[0], value, key=b"%d" % event.id, timestamp_ms=event.time)
        flights = regroup(topics[0], lambda record: Output(*reversed(record.value.split())))
        time = EventTime(f"{case.lateness_ms}ms")
        work = log.process(
            [flights, *topics[1:]], "out", "g", case.function(), until="drain", event_time=time
        )
        assert work.wait().late == 0
        print(f"{name}: {len(case.events())} records, {expected.total()} results")
        assert expected
        assert results_in(log, "out") == expected

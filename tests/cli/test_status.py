"""Tests ``raftlog status --watch``: its rates, redrawing in place, and how it exits."""

import io
import json
from collections.abc import Callable, Iterator
from typing import Any

import msgspec
import pytest
from rich.console import Console
from waiting import PATIENCE_S

from raftlog.cli import status
from raftlog.cli.status import StatusSnapshot, Watcher, brokers_table, partitions_table
from raftlog.client.admin import topics
from raftlog.client.admin.descriptions import (
    BrokerDescription,
    ClusterDescription,
    PartitionDescription,
    TopicDescription,
)
from raftlog.errors import ConnectionLost

Run = Callable[..., Any]


def cluster(*totals: dict[str, int], pid: int = 100) -> ClusterDescription:
    return ClusterDescription(
        "default",
        "c",
        [
            BrokerDescription(each, f"node{each}", f"h:{each}", "alive", pid + each, 1, 1, counted)
            for each, counted in enumerate(totals)
        ],
    )


def topic(*ends: int) -> TopicDescription:
    rows = [
        PartitionDescription(index, 0, [0, 1], 3, 0, end, end, [], records=end)
        for index, end in enumerate(ends)
    ]
    return TopicDescription("orders", "t", {}, rows)


def totals(records: int, elections: int = 0) -> dict[str, int]:
    return {
        "records_in": records,
        "bytes_in": records * 100,
        "bytes_out": records * 200,
        "elections_won": elections,
    }


def test_partitions_of_compacted_topics_show_how_much_is_not_compacted_yet() -> None:
    dirty = PartitionDescription(0, 0, [0], 3, 0, 9, 9, [], clean_bytes=30_000_000, dirty_bytes=10_000_000)
    compacted = TopicDescription("prices", "t", {"cleanup_policy": "compact,delete"}, [dirty])
    for shown, is_shown in (([topic(5)], False), ([topic(5), compacted], True)):
        out = io.StringIO()
        Console(file=out, width=120).print(partitions_table(shown))
        assert ("25% of 40MB" in out.getvalue(), "dirty" in out.getvalue()) == (is_shown, is_shown)


def test_a_draining_broker_is_alive() -> None:
    described = cluster(totals(0), totals(0), totals(0))
    brokers = [msgspec.structs.replace(described.brokers[0], state="draining"), *described.brokers[1:]]
    for change, said in (
        ("alive", "3 of 3 brokers alive (1 draining), "),
        ("lost", "2 of 3 brokers alive (1 "),
    ):
        brokers[1] = msgspec.structs.replace(brokers[1], state=change)
        seen = StatusSnapshot(0.0, msgspec.structs.replace(described, brokers=brokers), [topic(5)])
        assert list(seen.blocks())[-1].startswith(said)


def test_a_broker_that_is_still_starting_is_not_called_lost() -> None:
    described = cluster(totals(0), totals(0))
    new = BrokerDescription(2, "node2", ":0", "lost", 0, 0, 0, {})
    for broker, is_joining in ((new, True), (msgspec.structs.replace(new, replicas=1), False)):
        seen = msgspec.structs.replace(described, brokers=[*described.brokers, broker])
        out = io.StringIO()
        Console(file=out, width=120).print(brokers_table(seen))
        assert ("joining" in out.getvalue(), "lost" in out.getvalue()) == (is_joining, not is_joining)
        assert ("1 joining" in list(StatusSnapshot(0.0, seen, []).blocks())[-1]) == is_joining


class World:
    """A fake cluster that returns one given snapshot per poll, with a clock that advances only in
    ``sleep``.
    """

    def __init__(self, *snapshots: tuple[ClusterDescription, list[TopicDescription]] | Exception) -> None:
        self.now = 1000.0
        self.snapshots = list(snapshots)

    def look(self) -> tuple[ClusterDescription, list[TopicDescription]]:
        if not self.snapshots:
            raise KeyboardInterrupt
        found = self.snapshots.pop(0)
        if isinstance(found, Exception):
            raise found
        return found

    def sleep(self) -> None:
        self.now += 2.0

    def watcher(self) -> Watcher:
        return Watcher(self.look, self.sleep, lambda: self.now)

    def watch(self) -> list[StatusSnapshot]:
        """Run the watcher until the simulated Ctrl-C, and return the snapshots that it produced."""
        found: list[StatusSnapshot] = []
        try:
            for each in self.watcher().snapshots(forever=True):
                found.append(each)
        except KeyboardInterrupt:
            return found
        raise AssertionError("it goes on for ever")


def shown(world: World, *, terminal: bool) -> str:
    out = Console(file=io.StringIO(), width=200, force_terminal=terminal, color_system=None, highlight=False)
    with pytest.raises(KeyboardInterrupt):
        status._watch(out, world.watcher())
    assert isinstance(out.file, io.StringIO)
    return out.file.getvalue()


def test_rates_are_per_second_between_two_polls() -> None:
    world = World(
        (cluster(totals(100), totals(0)), [topic(50, 50)]),
        (cluster(totals(500, 1), totals(0)), [topic(250, 250)]),
    )
    first, second = world.watch()
    assert first.brokers is None
    assert second.brokers is not None
    rates = second.brokers[0]
    assert (rates.records_in, rates.bytes_in, rates.bytes_out) == (200, 20_000, 40_000)
    assert rates.elections == 1, "elections should be a count, not a rate"
    assert second.brokers[1].records_in == 0
    assert second.partitions == {("orders", 0): 100, ("orders", 1): 100}


def test_restarted_broker_has_no_rates_yet() -> None:
    world = World(
        (cluster(totals(100)), []), (cluster(totals(7), pid=900), []), (cluster(totals(17), pid=900), [])
    )
    _, second, third = world.watch()
    assert second.brokers == {}
    assert third.brokers is not None
    assert third.brokers[0].records_in == 5


def test_a_broker_that_does_not_answer_has_no_rates() -> None:
    world = World((cluster(totals(100), totals(9)), []), (cluster(totals(100), {}), []))
    seen = world.watch()[1]
    assert seen.brokers is not None
    assert seen.brokers.keys() == {0}
    assert list(seen.blocks()), "the table should render although one broker has no rates"


def test_watch_keeps_only_the_names_while_no_broker_responds() -> None:
    world = World(
        (cluster(totals(100)), [topic(5)]), ConnectionLost("all are gone"), (cluster(totals(500)), [topic(5)])
    )
    _, away, back = world.watch()
    assert "all are gone" in away.trouble
    assert [(each.leader, each.records) for each in away.topics[0].partitions] == [(None, None)]
    assert [broker.state for broker in away.cluster.brokers] == ["lost"]
    assert back.brokers is not None
    assert back.brokers[0].records_in == 100, "the rate should be averaged over the outage too"


def test_watch_fails_if_no_broker_responds_at_the_start() -> None:
    with pytest.raises(ConnectionLost):
        next(World(ConnectionLost("none")).watcher().snapshots(forever=True))


LOOKS = ((cluster(totals(0)), [topic(0)]), (cluster(totals(5000, 2)), [topic(2468)]))


def test_watch_redraws_in_place_on_a_terminal() -> None:
    text = shown(World(*LOOKS), terminal=True)
    first, second = text.split("2,500", 1)[0], text
    assert "\x1b[2K" in second, "the output should erase the previous lines"
    assert "\x1b[1A" in second, "the output should move the cursor up"
    assert "records/s" not in first.split("orders")[0], "rates should appear only after the second poll"
    assert "1,234" in second, "the partition's rate should be shown"


def test_watch_appends_blocks_when_not_on_a_terminal() -> None:
    text = shown(World(*LOOKS), terminal=False)
    assert "\x1b" not in text
    assert text.count("cluster default") == 2
    last = text.rsplit("cluster default", 1)[1]
    row = next(line.split() for line in last.splitlines() if line.startswith("0 "))
    assert row[-4:] == ["2,500", "0.25", "0.50", "2"]
    assert "2,500 records/s, 0.25 MB/s in, 0.50 MB/s out, none under-replicated" in last


def test_names_cannot_inject_terminal_escapes(run: Run) -> None:
    world = World((cluster(totals(0)), []), ConnectionLost("[bold]x[/bold] [/nothing]"))
    assert "no response: [bold]x[/bold] [/nothing]" in shown(world, terminal=False)


@pytest.fixture
def two_looks(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[float]]:
    """Make sleeps return immediately, and raise KeyboardInterrupt at the second one."""
    slept: list[float] = []

    def sleep(seconds: float) -> None:
        slept.append(seconds)
        if len(slept) == 2:
            raise KeyboardInterrupt

    monkeypatch.setattr(status.time, "sleep", sleep)
    # Wait for slow brokers, so that every broker has rates.
    monkeypatch.setattr(topics, "STATUS_TIMEOUT_S", PATIENCE_S)
    return slept


def test_watching_a_cluster_until_ctrl_c(run: Run, two_looks: list[float]) -> None:
    result = run("status", "--watch")
    assert result.exit_code == 130
    assert two_looks == [status.INTERVAL_S] * 2
    assert result.stdout.count("brokers alive") == 2
    assert "records/s" in result.stdout
    assert result.stderr == ""


def test_watch_prints_json_at_the_given_interval(run: Run, two_looks: list[float]) -> None:
    result = run("status", "--watch", "--json", "0.5")
    assert result.exit_code == 130
    assert two_looks == [0.5, 0.5]
    first, second = (json.loads(line) for line in result.stdout.splitlines())
    assert "rates" not in first
    assert {"records_in", "bytes_in", "bytes_out", "elections"} == second["rates"]["0"].keys()


@pytest.mark.parametrize(
    "wrong", [["status", "5"], ["status", "--watch", "0"], ["status", "--watch", "soon"]]
)
def test_invalid_interval_exits_2(run: Run, wrong: list[str]) -> None:
    assert run(*wrong).exit_code == 2


def test_kafka_column_appears_only_if_a_kafka_port_is_set() -> None:
    def shown(described: ClusterDescription) -> str:
        text = io.StringIO()
        Console(width=200, file=text).print(brokers_table(described))
        return text.getvalue()

    plain = cluster(totals(1), totals(2))
    assert "Kafka" not in shown(plain)
    brokers = [msgspec.structs.replace(each, kafka=f"node{each.id}:9092") for each in plain.brokers]
    table = shown(msgspec.structs.replace(plain, brokers=brokers))
    assert "for Kafka clients" in table
    assert "node1:9092" in table

"""An operator makes each mistake on real brokers, and follows the commands' advice, while programs run.

The seed chooses the order of the mistakes, their victims, and how many records lie between them.
"""

import json
import random
import re
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from functools import cache
from pathlib import Path

import pytest
from pyiceberg.exceptions import NoSuchTableError
from waiting import until

from raftlog.data import streaming
from raftlog.errors import StaleOffsets, UnknownTopic
from tests.data.tables.lake_kit import Lake
from tests.data.tables.local_kit import LocalDataset
from tests.restoring import running_programs as programs
from tests.restoring.local_site import LocalSite
from tests.restoring.running_programs import SINK, SOURCE, Program

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::DeprecationWarning")]  # from Ray Data


class Operator:
    def __init__(self, folder: Path, seed: int, kafka: Callable[..., None]) -> None:
        self.site = site = LocalSite(folder, 3, kafka=True)
        self.random = random.Random(seed)
        self.raw, self.counted = Lake("iceberg", folder, "raw"), Lake("iceberg", folder, "counted")
        for lake in (self.raw, self.counted):
            lake.catalog.create_namespace_if_not_exists("shop")
        self.programs = {
            each[0]: Program(site, *each)
            for each in (
                ("native-producer", programs.native_producer),
                ("kafka-producer", kafka, "write"),
                ("native", programs.native_group),
                ("classic", kafka, "classic"),
                ("consumer", kafka, "consumer"),
                ("count", programs.pipeline, 1),
                ("raw", programs.table_writer, SOURCE, self.raw),
                ("counted", programs.table_writer, SINK, self.counted),
            )
        }
        self.producers = [self.programs["native-producer"], self.programs["kafka-producer"]]
        self.announced = Counter[int]()
        """The numbers that a plan has said some readers get again."""
        self.unread_by_classic = 0
        """How many records the plans have said that the group "classic" has yet to read."""
        self.recovered = set[int]()
        """The numbers that were deleted from the topic, and restored in a copy."""

    def close(self) -> None:
        self.stop(*self.programs)
        self.site.close()

    def stop(self, *names: str) -> None:
        for name in names:
            self.programs[name].stopping.set()
        for name in names:
            self.programs[name].stop()

    def acknowledged(self) -> set[int]:
        return set().union(*(each.sure for each in self.producers))

    def numbers(self, topic: str) -> list[int]:
        with self.site.log.consumer(topic) as consumer:
            return [json.loads(each.value)["n"] for each in consumer.records(until="end")]

    def work(self) -> None:
        """Start the programs that have stopped, and wait until all readers have some new records."""
        for each in self.programs.values():
            each.start()
        self.write(*self.producers)
        self.catch_up()

    def write(self, *producers: Program) -> None:
        """Let these producers write until each has some more acknowledged records."""
        goals = {each: len(each.sure) + self.random.randint(5, 15) for each in producers}

        def have_written() -> bool:
            for each, goal in goals.items():
                each.allowance = goal - len(each.sure)
            return all(len(each.sure) >= goal for each, goal in goals.items())

        self.wait("the producers have written", have_written)

    def wait(self, what: str, is_done: Callable[[], object]) -> None:
        def check() -> object:
            for each in self.programs.values():
                if each.error is not None:  # A program may notice the deletion only after the restore.
                    if not isinstance(each.error, UnknownTopic):
                        raise each.error
                    each.start()
            return is_done()

        until(what, check, every_s=1)

    def catch_up(self) -> None:
        wanted = self.acknowledged()

        @cache  # Reading all files at every poll would starve the brokers, which run in this process.
        def is_complete(lake: Lake, version: int) -> bool:
            return wanted <= {number for (number,) in lake.rows("n")}

        def has_rows(lake: Lake) -> bool:
            with suppress(NoSuchTableError, ValueError):  # The table has no files yet.
                snapshot = lake.catalog.load_table(lake.name).current_snapshot()
                return snapshot is not None and is_complete(lake, snapshot.snapshot_id)
            return False

        for each in map(self.programs.get, ("native", "classic", "consumer")):
            self.wait(f"{each.name} has all records", lambda each=each: wanted <= {*each.sure, *each.unsure})
        for lake in (self.raw, self.counted):
            self.wait(f"{lake.name} has all records", lambda lake=lake: has_rows(lake))

    def do(self, command: str) -> str:
        """Run a command, and do whatever its error or its plan advises."""
        for each in self.producers:
            each.allowance = 20 if "topics delete" in command else 3  # Records arrive during the command.
        first, _, second = command.partition(" | ")
        if second:
            result = self.site.run(second, self.site.run(first).stdout)
        else:  # Confirm the command, but never continue without a restore point.
            result = self.site.run(first, "n\n" if " alter " in first else "y\nn\n")
        said = " ".join(result.output.split())
        print(f"$ {command}\n{result.output}")
        if result.exit_code == 0:
            for side in re.findall(r"They are in topic '(.+?)'. Readers .*? a second time", said):
                self.announced.update(self.numbers(side))
            if plan := re.search(rf"topic {SOURCE} gets (\d+) .* group classic continues after (\d+) ", said):
                self.unread_by_classic += int(plan[1]) - int(plan[2])
        elif "stop the topic's producers and consumers" in said:
            self.stop(*self.programs.keys() - {"counted"})
            for step in re.findall("`(.+?)`", said):
                self.do(step)
        else:
            groups = re.findall("group '(.+?)'", said)
            assert re.search("stop them|(stop|close) its|no (complete )?restore point", said), said
            self.stop(*groups)
            # If a consumer's request to leave has failed, it remains a member until its session times out.
            describe = self.site.log.describe_group
            until("they have left", lambda: not any(describe(each).members for each in groups), every_s=1)
            return self.do(command)
        return said

    def point_before(self, action: str) -> str:
        lines = self.site.run("raftlog archive points").stdout.splitlines()
        return [line.split()[0] for line in lines if f"before {action}" in line][-1]

    # -- mistakes --------------------------------------------------------------------------------------------

    def delete_topic(self) -> None:
        self.stop("kafka-producer")
        self.do(f"raftlog topics delete {SOURCE}")
        self.do(f"raftlog topics restore {SOURCE}")

    def delete_topic_under_a_kafka_producer(self) -> None:
        def has_new_records() -> bool:
            self.programs["kafka-producer"].allowance = 3
            # A broker that has not applied the deletion yet may still serve the old records.
            found = self.numbers(SOURCE) if SOURCE in self.site.log.topics() else []
            return bool(found) and old.isdisjoint(found)

        old = self.acknowledged()
        self.do(f"raftlog topics delete {SOURCE}")
        until("the recreated topic has records", has_new_records, every_s=1)
        self.do(f"raftlog topics restore {SOURCE}")

    def delete_records(self) -> None:
        end = self.site.log.describe_topic(SOURCE).partitions[0].committed
        self.work()
        self.do(f"raftlog topics delete-records {SOURCE} --before {end} --partition 0")
        self.recover("deleting records")

    def shorten_retention(self) -> None:
        self.stop("native-producer", "kafka-producer")  # No point has the records that come after the change.
        self.catch_up()
        self.do(f"raftlog topics alter {SOURCE} --config retention_ms=1s")
        self.wait("the records are deleted", lambda: not self.numbers(SOURCE))
        self.do(f"raftlog topics alter {SOURCE} --reset retention_ms")
        self.recover("changing retention_ms")

    def recover(self, action: str) -> None:
        point = self.point_before(action)
        self.do(f"raftlog topics restore {SOURCE} --from {point} --as copy-{point}")
        self.recovered.update(self.numbers(f"copy-{point}"))

    def delete_group(self) -> None:
        self.spoil_group("deleting", "raftlog groups delete {}".format)

    def reset_group(self) -> None:
        to = self.random.choice(["earliest", "latest"])

        def reset(group: str) -> str:
            # A group with state cannot be moved back.
            return f"raftlog groups reset {group} {SOURCE} --to {'latest' if group == 'count' else to}"

        self.spoil_group("resetting", reset)

    def spoil_group(self, verb: str, command: Callable[[str], str]) -> None:
        groups = self.random.sample(["native", "classic", "consumer", "count", "raw"], 3)
        self.stop(*groups)
        self.write(*self.producers)  # Without a lag, a reset to the latest offsets would change nothing.
        for group in groups:
            self.do(command(group))
            self.do(
                f"raftlog groups rewind {group} --to-point {self.point_before(f'{verb} group {group!r}')}"
            )

    def deploy_bad_pipeline(self) -> None:
        snapshot = self.counted.version()
        self.work()
        self.do("raftlog archive mark before-v2")
        self.stop("count")
        self.programs["count"].arguments = (-1000,)
        self.work()
        self.stop("count", "counted")
        self.programs["count"].arguments = (1,)
        self.do(f"raftlog topics delete {SINK}")
        assert "roll the tables back" in self.do(f"raftlog topics restore {SINK} --from before-v2")
        self.counted.roll_back(snapshot)
        self.do("raftlog groups rewind count --to-point before-v2")

    def restore_cluster(self) -> None:
        early = self.site.log.mark_point("early")
        self.work()
        self.stop(*self.programs)
        snapshot, present, writer = self.raw.version(), self.site.log.mark_point("late"), self.programs["raw"]
        self.site.restore_cluster(early.cut)
        self.site.run(f"raftlog produce {SOURCE}", '{"n": -1}\n')
        writer.start()
        self.wait("the table has an abandoned row", lambda: (-1,) in self.raw.rows("n"))
        writer.stop()
        self.site.restore_cluster(present.cut)
        writer.start()
        until("the writer stops", lambda: writer.error)
        assert isinstance(writer.error, StaleOffsets)
        assert "roll the table back" in writer.error.hint
        self.raw.roll_back(snapshot)

    def check(self) -> None:
        self.stop("native-producer", "kafka-producer")
        self.catch_up()
        self.stop(*self.programs)
        acknowledged = self.acknowledged()
        assert acknowledged <= {*self.numbers(SOURCE), *self.recovered}
        found = {name: self.programs[name].sure for name in ("native", "classic", "consumer")}
        found["raw"] = Counter(number for (number,) in self.raw.rows("n"))
        for name, counts in found.items():
            repeated = [each for each in acknowledged if counts[each] > 1 + self.announced[each]]
            # A classic consumer commits by the topic's name. The commit of its last records can therefore
            # succeed in a recreated topic, and the restored topic then delivers those records again.
            assert len(repeated) <= (self.unread_by_classic if name == "classic" else 0), (name, repeated)
        rows = self.counted.rows("count", "n")
        assert sorted(number for _, number in rows if number in acknowledged) == sorted(acknowledged)
        for key in range(5):
            counts = [count for count, number in rows if number % 5 == key]
            assert counts == list(range(1, len(counts) + 1))
        print(f"{len(acknowledged)} acknowledged, {self.announced.total()} announced as repeats")


@pytest.mark.parametrize(("client", "seed"), [("confluent", 1), ("confluent", 2), ("java", 3)])
def test_every_reader_has_each_acknowledged_record_once(client, seed, tmp_path, monkeypatch):
    monkeypatch.setattr(streaming, "dataset_of", LocalDataset.reading)
    for module in ("groups", "topics"):
        monkeypatch.setattr(f"raftlog.cli.{module}.is_at_terminal", lambda: True)
    if client == "java":
        programs.build("java")
    with closing(Operator(tmp_path, seed, getattr(programs, f"{client}_client"))) as operator:
        operator.do(f"raftlog topics create {SOURCE} --partitions 2")
        operator.do(f"raftlog topics create {SINK}")
        operator.work()
        operator.delete_records()  # This comes first, so that a restore changes the offsets.
        mistakes = [
            operator.delete_topic,
            operator.delete_topic_under_a_kafka_producer,
            operator.delete_records,
            operator.shorten_retention,
            operator.delete_group,
            operator.reset_group,
            operator.deploy_bad_pipeline,
            operator.restore_cluster,
        ]
        for mistake in operator.random.sample(mistakes, len(mistakes)):
            mistake()
            operator.work()
        operator.check()


def test_a_restore_rejects_a_kafka_consumer_that_has_released_the_deleted_partitions(tmp_path):
    """librdkafka keeps the deleted topic's leader epochs, and would ignore the restored topic's leaders."""

    def count_partitions() -> list[int]:
        groups = [site.log.describe_group(each) for each in site.log.groups()]
        return [len(each.partitions) for group in groups for each in group.members if each.state == "stable"]

    with closing(LocalSite(tmp_path, kafka=True)) as site, ExitStack() as stack:
        site.log.create_topic(SOURCE, 1)
        kafka = Program(site, "kafka", programs.confluent_client, "consumer")
        for each in (kafka, Program(site, "native", programs.native_group)):
            each.start()
            stack.callback(each.stop)
        until("both have the partition", lambda: count_partitions() == [1, 1])
        site.log.delete_topic(SOURCE)
        until("both have released it", lambda: count_partitions() == [0, 0])
        said = " ".join(site.run(f"raftlog topics restore {SOURCE}", "y\n").output.split())
        assert re.findall("in group '(.+?)'", said) == ["kafka"]
        kafka.stop()
        until("the Kafka consumer has left", lambda: count_partitions() == [0])
        assert site.run(f"raftlog topics restore {SOURCE}", "y\n").exit_code == 0

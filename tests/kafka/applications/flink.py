"""Flink copies a topic exactly once, with ``KafkaSource`` and ``KafkaSink``."""

from pathlib import Path
from typing import ClassVar

import pytest
from waiting import until

from raftlog.testing import LocalCluster
from tests.kafka.kafka_programs import Programs
from tests.kafka.live_topics import SOURCE, TARGET, by_partition, feed_numbers, follow, kill_each_broker
from tests.kafka.other_languages import OLD_JAVA

OPTIONS = {
    "execution.checkpointing.interval": "1s",
    "execution.checkpointing.externalized-checkpoint-retention": "RETAIN_ON_CANCELLATION",
    "restart-strategy.type": "fixed-delay",
    "restart-strategy.fixed-delay.attempts": 10,
    "jobmanager.bind-host": "127.0.0.1",
    "taskmanager.bind-host": "127.0.0.1",
    "rest.bind-address": "127.0.0.1",
}
NO_CHECKPOINTS = {"execution.checkpointing.interval": "1h", "execution.checkpointing.min-pause": "1h"}
TIMEOUT_MS = 15 * 60_000
"""The longest transaction timeout that brokers allow by default. Flink's own default is an hour."""


class FlinkTests:
    """The tests that both Flink releases must pass."""

    versions: ClassVar[dict[str, str]]

    @pytest.fixture
    def start(self, cluster: LocalCluster, tmp_path: Path):
        programs = Programs(tmp_path, "flink", **self.versions)

        def start(options: dict[str, object], timeout_ms: int = TIMEOUT_MS):
            folders = {
                "execution.checkpointing.dir": (tmp_path / "checkpoints").as_uri(),
                "io.tmp.dirs": tmp_path,
            }
            given = (f"{name}={value}" for name, value in (OPTIONS | folders | options).items())
            return programs.start("CopyJob", cluster.kafka_servers, SOURCE, TARGET, timeout_ms, *given)

        return start

    def test_each_record_once_while_brokers_and_the_job_die(
        self, cluster: LocalCluster, start, tmp_path: Path
    ) -> None:
        with feed_numbers(cluster.log) as feed, follow(cluster.log, TARGET) as copied:
            with start({}) as job:
                kill_each_broker(cluster, lambda: feed.until_arrived(copied, job))
            checkpoints = [each.parent for each in tmp_path.glob("checkpoints/*/chk-*/_metadata")]
            newest = max(checkpoints, key=lambda each: int(each.name.removeprefix("chk-")))
            with start({"execution.state-recovery.path": newest.as_uri()}) as job:
                feed.until_arrived(copied, job)
                feed.stop()
                feed.until_arrived(copied, job)
            assert by_partition(copied()) == by_partition(range(feed.count))

    def test_a_job_is_restored_after_its_transaction_has_timed_out(
        self, cluster: LocalCluster, start, tmp_path: Path
    ) -> None:
        """As with Kafka, Flink logs that the transaction's records are lost, and continues.

        The test uses a savepoint in place of a checkpoint whose job died before the commit. Flink restores
        both in the same way, but does not commit a savepoint's transaction until then, so the test does not
        depend on timing.
        """
        log, lost, kept = cluster.log, range(100), range(100, 200)

        def write(numbers: range) -> None:
            with log.producer() as producer:
                for number in numbers:
                    producer.send(SOURCE, b"%d" % number, partition=0)

        def has_written_all() -> bool:
            assert job.poll() is None
            with log.consumer(TARGET, isolation="read_uncommitted") as consumer:
                return {int(each.value) for each in consumer.records(until="end")} == set(lost)

        write(lost)
        with start(NO_CHECKPOINTS, timeout_ms=10_000) as job:
            until("the transaction has all records", has_written_all)
            (tmp_path / "take-savepoint").touch()
            assert job.wait() == 0
        until("the transaction has timed out", lambda: not log.open_transactions(TARGET))
        write(kept)
        (savepoint,) = tmp_path.glob("savepoints/*")
        with (
            start({"execution.state-recovery.path": savepoint.as_uri()}) as job,
            follow(log, TARGET) as copied,
        ):
            until("the job continues", lambda: len(copied()) >= len(kept) or job.poll() is not None)
            assert copied() == list(kept)
        assert "ERROR org.apache.flink.connector.kafka.sink" in (tmp_path / "CopyJob.txt").read_text()


class TestFlink1(FlinkTests):
    """Flink 1.20, whose Kafka connector uses version 3.4.0 of the Java client."""

    versions: ClassVar = {"flink": "1.20.5", "connector": "3.3.0-1.20", "jdk": OLD_JAVA}


class TestFlink2(FlinkTests):
    versions: ClassVar = {"flink": "2.3.0", "connector": "5.0.0-2.2"}

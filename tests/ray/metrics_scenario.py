"""Exercises a cluster on its own Ray instance, and copies its metrics and log files to a folder.
``test_metrics.py`` runs this script in a separate process, because a process can attach to only one Ray
cluster.

    python metrics_scenario.py FOLDER
"""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import sys
import urllib.request
from collections.abc import Callable
from math import nan
from pathlib import Path
from typing import Any, NamedTuple

import ray
from ray_nodes import SECRET, local_ray
from waiting import PATIENCE_S, leader_of, until

from raftlog import Log
from raftlog.actors.cluster import launch
from raftlog.client.cluster.start_options import StartOptions
from raftlog.model.stateful import EventTime, State

CLUSTER = "metered"
RECORDS = 1000
PARTITIONS = 2 + 2 + 8 + 8
"""The partitions of orders (2), jobs and its dead-letter topic (2), __groups (8) and __transactions (8)."""
AT_REST = {
    "partitions": PARTITIONS,
    "leaders": PARTITIONS + 1,
    "replicas": 3 * PARTITIONS,
    "offline_partitions": 0,
    "under_replicated_partitions": 0,
    "leaderless_replicas": 0,
    "open_transactions": 0,
}
"""The expected metrics of an idle cluster."""


class Scrape(NamedTuple):
    """The raftlog series of one Prometheus scrape, each as (name, labels, value)."""

    series: list[tuple[str, dict[str, str], float]]

    @classmethod
    def parse(cls, text: str) -> Scrape:
        """Parse the response of Ray's metrics agent."""
        series = []
        for line in text.splitlines():
            if line.startswith("ray_raftlog_"):
                found = re.fullmatch(r"(\w+)\{(.*)\} (\S+)", line)
                assert found is not None, line
                labels = dict(re.findall(r'(\w+)="([^"]*)"', found[2]))
                series.append((found[1], labels, float(found[3])))
        return cls(series)

    @property
    def names(self) -> set[str]:
        return {name for name, _, _ in self.series}

    def find(self, name: str, **labels: str) -> list[float]:
        """Return the values of all series with this name (without the prefix) and these labels."""
        return [
            value
            for each, has, value in self.series
            if each == f"ray_raftlog_{name}" and labels.items() <= has.items()
        ]

    def sum(self, name: str, **labels: str) -> float:
        """Return the sum of all series with this name and these labels. At least one must exist."""
        found = self.find(name, **labels)
        assert found, f"there is no series {name} with the labels {labels}"
        return sum(found)


def ask(port: int) -> str:
    """Return the response of Ray's metrics agent, or "" if it is not listening yet. The agent requires this
    Ray cluster's token.
    """
    request = urllib.request.Request(
        f"http://127.0.0.1:{port}/metrics", headers={"Authorization": f"Bearer {SECRET['RAY_AUTH_TOKEN']}"}
    )
    try:
        with urllib.request.urlopen(request, timeout=PATIENCE_S) as answer:
            text: str = answer.read().decode()
    except OSError:
        return ""
    return text


def missing(scrape: Scrape) -> dict[str, float]:
    """Return the metrics that do not yet have their expected values. Each broker reports on its own schedule,
    so the values arrive at different times.
    """
    at_least = {
        "records": (scrape.find("produced_records_total", topic="orders"), RECORDS + 1),
        "begun": (scrape.find("transactions_total", outcome="begun"), 2),
        "committed": (scrape.find("transactions_total", outcome="committed"), 1),
        "aborted": (scrape.find("transactions_total", outcome="aborted"), 1),
        "lag": (scrape.find("group_lag_records", group="billing"), RECORDS // 2),
        "dead": (scrape.find("dead_letters", topic="jobs"), 1),
        "finished": (scrape.find("queue_finished_total", topic="jobs"), 1),
        "health": ([1.0 for _ in scrape.find("health_problems", kind="skipped")], 1),
        "alive": (scrape.find("brokers", state="alive"), 3),
        "connections": (scrape.find("connections", role="broker"), 3),
        "brokers": ([1.0 for _ in scrape.find("disk_free_bytes")], 3),
    }
    short = {name: sum(values) for name, (values, wanted) in at_least.items() if sum(values) < wanted}
    found = {name: sum(scrape.find(name) or [nan]) for name in AT_REST}
    return short | {name: value for name, value in found.items() if value != AT_REST[name]}


def work(log: Log) -> None:
    """Produce records, consume half of them in a group, commit one transaction and abort another, finish a
    task, and write a dead letter.
    """
    log.create_topic("jobs")
    log.create_topic("jobs.dead")
    with log.queue("jobs") as queue, log.producer() as producer:
        queue.put(b"x")
        next(iter(queue)).done()
        producer.send("jobs.dead", b"x")
    log.create_topic("orders", partitions=2)
    with log.producer() as producer:
        producer.send_batch("orders", [b"x" * 100] * RECORDS)
    with log.consumer("orders", group="billing") as consumer:
        taken = 0
        while taken < RECORDS // 2:
            taken += len(consumer.poll(max_records=RECORDS // 2 - taken))
        consumer.commit()
    with log.producer(transactional_id="copy") as producer:
        with producer.transaction() as transaction:
            transaction.send("orders", b"committed")
        try:
            with producer.transaction() as transaction:
                transaction.send("orders", b"aborted")
                raise LookupError
        except LookupError:
            pass


def lose_a_leader(log: Log) -> int:
    """Kill the broker that leads a partition, wait until it has restarted, and return its id."""
    leader = leader_of(log, "orders")
    pid = {broker.id: broker.pid for broker in log.describe_cluster().brokers}[leader]
    os.kill(pid, signal.SIGKILL)
    until(
        "the broker is back",
        lambda: all(each.state == "alive" and each.pid != pid for each in log.describe_cluster().brokers),
    )
    return leader


def seen(port: int, what: str, is_so: Callable[[Scrape], bool]) -> str:
    """Poll the metrics agent until the condition holds, and return that response."""
    text = ""

    def look() -> bool:
        nonlocal text
        text = ask(port)
        return is_so(Scrape.parse(text))

    until(what, look)
    return text


def with_a_processor(log: Log, port: int) -> str:
    """Return the metrics while a processor with event time runs, whose first call has failed."""
    failures = iter([0])
    wanted = {f"ray_raftlog_processor_{each}_seconds" for each in ("watermark", "last_error")}
    wanted.add("ray_raftlog_processor_state_bytes")

    def fail_once(_: object) -> None:
        _ = 1 // next(failures, 1)

    def remember(_: object, state: Any) -> None:
        state.value = 1

    log.create_topic("users")
    with log.producer() as producer:
        producer.send("users", b"x", b"ann")
    with (
        log.process("orders", None, "timed", fail_once, event_time=EventTime("1h")),
        log.process("users", None, "stateful", remember, state=State()),
    ):
        return seen(port, "the processor is to be seen", lambda scrape: wanted <= scrape.names)


def run(folder: Path, port: int) -> None:
    """Run the scenario, and save the scraped metrics and the log files to the folder."""
    config: dict[str, object] = {"metrics_interval_ms": 500, "log_format": "json"}
    log = Log(launch.start(StartOptions(CLUSTER, 3, folder / "data", config=config)))
    work(log)
    try:
        before = seen(port, "all that was done is to be seen", lambda scrape: not missing(scrape))
    except AssertionError as error:
        raise AssertionError(missing(Scrape.parse(ask(port)))) from error
    (folder / "before.txt").write_text(before)
    elections = Scrape.parse(before).sum("elections_won_total")
    killed = lose_a_leader(log)
    after = seen(
        port, "an election is to be seen", lambda scrape: sum(scrape.find("elections_won_total")) > elections
    )
    (folder / "after.txt").write_text(after)
    (folder / "processor.txt").write_text(with_a_processor(log, port))
    logs = Path(ray._private.worker._global_node.get_logs_dir_path())
    for path in logs.glob(f"raftlog-{CLUSTER}-*.log"):
        shutil.copy(path, folder)
    (folder / "killed.json").write_text(json.dumps(killed))
    log.close()
    launch.stop(CLUSTER, force=True)


if __name__ == "__main__":
    with local_ray(RAY_metrics_report_interval_ms="1000") as nodes:
        run(Path(sys.argv[1]), nodes.metrics_ports[0])

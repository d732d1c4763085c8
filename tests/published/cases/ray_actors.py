"""Cases for ``log.process`` on Ray, where brokers and workers are actors that Ray restarts."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from raftlog.errors import UnknownGroup
from raftlog.record.types import Record
from tests.published.case import case
from tests.published.checker import check, check_copies
from tests.published.cluster import NAME, Cluster
from tests.published.history import Event
from tests.published.namespaces import ROOT
from tests.published.waiting import PATIENCE_S, let_pass, until


def make_copy() -> Callable[[Record], bytes]:
    """Return a local function, which is pickled by value. Ray's workers cannot import this module."""

    def copy(record: Record) -> bytes:
        return record.value or b""

    return copy


@case(
    "processing-on-ray",
    holds="each record is processed once, as its results show",
    minutes=3,
    rounds=8,
    brokers=0,
)
def processing_on_ray(cluster: Cluster) -> None:
    """Workers of `log.process`, brokers and the metadata actor are killed in turn."""
    sys.path.append(str(ROOT / "tests" / "ray"))
    import ray
    from ray_nodes import local_ray  # type: ignore[import-not-found]

    import raftlog
    from raftlog.actors.cluster.discovery import metadata_actor

    def workers() -> list[int]:
        """Return the process ids of the group's live members."""
        try:
            members = log.describe_group("workers").members
        except UnknownGroup:  # No worker has joined yet.
            return []
        found = {int(member.client_id.split(":")[1]) for member in members}
        return sorted(each for each in found if Path(f"/proc/{each}").exists())

    with local_ray(RAFTLOG_STATE_DIR=str(cluster.folder / "state")):
        log = raftlog.start(NAME, brokers=3, data_dir=str(cluster.folder / "data"))
        cluster.adopt(log)
        for topic in ("source", "results"):
            log.create_topic(topic, partitions=4, replication_factor=3)
        writer = cluster.writer(topic="source", partitions=4, rate=100)
        settings: dict[str, Any] = {"batch_records": 20, "transaction_timeout_ms": 10_000}
        with log.process("source", "results", "workers", make_copy(), workers=2, **settings) as processing:
            writer.wait_for(500)
            for number in range(cluster.rounds):
                what = ("worker", "broker", "worker", "metadata actor")[number % 4]
                if what == "worker":
                    cluster.expect(until(lambda: len(workers()) == 2), "there are not two workers")
                    os.kill(cluster.random.choice(workers()), signal.SIGKILL)
                elif what == "broker":
                    alive = [each.pid for each in log.describe_cluster().brokers if each.state == "alive"]
                    os.kill(cluster.random.choice(alive), signal.SIGKILL)
                else:
                    ray.kill(metadata_actor(NAME), no_restart=False)
                cluster.say(f"a {what} is killed")
                cluster.expect_progress(writer, 200, f"after a {what} was killed")
                let_pass(cluster.random.uniform(2, 6))
            writer.stop()

            def is_processed() -> bool:
                offsets = log.describe_group("workers").offsets
                return len(offsets) == 4 and all(each.lag == 0 for each in offsets)

            cluster.expect(until(is_processed, PATIENCE_S, every=0.5), "not all records are processed")
            cluster.expect(not processing.done(), "the processing has ended by itself")
        cluster.settle("source")
        source, results = (cluster.last_reads(topic, each_leads=False) for topic in ("source", "results"))
        cluster.findings.add_all(check(cluster.events(), source, "source"))
        copies = check_copies(only(source), only(results))
        cluster.say(f"{copies.acknowledged} results")
        cluster.findings.add_all(copies)
        log.close()
        raftlog.shutdown(NAME, force=True)


def only(reads: dict[str, list[Event]]) -> list[Event]:
    (events,) = reads.values()
    return events

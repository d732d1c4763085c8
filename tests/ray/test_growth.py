"""The README's pipeline grows from two partitions and workers to eight, while it is fed and a worker dies."""

import json
import os
import signal
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest
from ray_nodes import BIN, RayNodes, attached_to
from waiting import PATIENCE_S, until

import raftlog
from tools import manual

pytestmark = pytest.mark.slow

START_MS = 1_700_000_040_000
PAGES = 60_000
SQL = """SELECT page, at_ms // 60000 * 60000, count(*), count(DISTINCT visitor)
    FROM read_json(?, columns={page: 'VARCHAR', visitor: 'INTEGER', at_ms: 'BIGINT'}) GROUP BY ALL"""


class Feed:
    """Sends clicks to both partitions of the source, and keeps a copy in a file."""

    def __init__(self, log, path):
        self.path, self.at_ms, self.step_ms = path, START_MS, 1
        self.is_over = threading.Event()
        self.burst = PAGES // 2
        """How many more clicks each partition gets with the next ones."""
        self._log, self._count = log, 0

    def send(self, count):
        with self._log.producer() as producer, self.path.open("a") as file:
            for partition in range(2):
                numbers = range(self._count, self._count + count)
                clicks = [{"page": f"/{each * 7 % PAGES}", "user": each % 7} for each in numbers]
                values = [json.dumps(each).encode() for each in clicks]
                producer.send_batch("clicks", values, partition=partition, timestamp_ms=self.at_ms)
                for each in clicks:
                    row = {"page": each["page"], "visitor": each["user"], "at_ms": self.at_ms}
                    file.write(json.dumps(row) + "\n")
                self._count += count
        self.at_ms += self.step_ms

    def run(self):
        while not self.is_over.wait(0.5):
            burst, self.burst = self.burst, 0
            self.send(50 + burst)


def program(partitions):
    source = manual.example("opening").replace('key="page"', f'key="page", partitions={partitions}')
    return source.replace('group="count",', f'group="count", workers={partitions},')


def processor_ticks(nodes):
    """Return the processor time of each worker of ``log.process``, by process id."""
    found = {}
    for pid in [pid for number in range(4) for pid in nodes.processes(number)]:
        with suppress(OSError):  # the process has ended
            if b"ray::ProcessorHost" in Path(f"/proc/{pid}/cmdline").read_bytes():
                found[pid] = sum(
                    map(int, Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13])
                )
    return found


def test_one_deploy_grows_the_pipeline_of_the_readme(tmp_path):
    duckdb = pytest.importorskip("duckdb")

    def deploy(partitions):
        (tmp_path / "code" / "main.py").write_text(program(partitions))
        return nodes.raftlog(
            "deploy", "live", "--working-dir", str(tmp_path / "code"), "--", "python", "main.py"
        )

    def marker():
        return max(each.metadata for each in log.describe_group("count").offsets)

    def committed():
        return {each.partition: each.committed or 0 for each in log.describe_group("count").offsets}

    def kill_the_mover():
        until("the move has begun", marker, every_s=0.2)
        before, ticks = marker(), processor_ticks(nodes)
        until("the move advances", lambda: marker() != before)
        used = {pid: now - ticks[pid] for pid, now in processor_ticks(nodes).items() if pid in ticks}
        os.kill(max(used, key=used.get), signal.SIGKILL)
        return marker()

    (tmp_path / "code").mkdir()
    with tempfile.TemporaryDirectory(prefix="ray-", ignore_cleanup_errors=True) as sessions:
        variables = {
            "PATH": f"{BIN}{os.pathsep}{os.environ['PATH']}",
            "RAFTLOG_STATE_DIR": f"{sessions}/state",
        }
        nodes = RayNodes(tmp_path, sessions, 1, cpus=0, dashboard=True, **variables)
        try:
            nodes.start(1, "--num-cpus=6")
            nodes.raftlog("start", "--data-dir", "$RAFTLOG_DISK/data")
            with attached_to(nodes), raftlog.connect() as log, ThreadPoolExecutor(2) as pool:
                log.create_topic("clicks", partitions=2)
                feed = Feed(log, tmp_path / "clicks.json")
                feeding = pool.submit(feed.run)  # it never pauses, or idleness would close the window
                try:
                    deploy(2)
                    for number in (2, 3):
                        nodes.start(number, "--num-cpus=8")
                    until("the new nodes have brokers", lambda: len(log.describe_cluster().brokers) == 3)
                    feed.burst, killing = PAGES, pool.submit(kill_the_mover)  # a backlog
                    print(deploy(8))
                    assert "moving from 2 to 8 partitions" in killing.result(), "it died during the move"
                    until("eight workers run", lambda: len(log.describe_group("count").members) == 8)
                    until("each has a partition", lambda: log.describe_group("count").state == "stable")
                    before, feed.step_ms = committed(), 5000
                    until(
                        "all get records",
                        lambda: all(committed()[each] > before[each] + 100 for each in range(8)),
                    )
                    assert [len(each.partitions) for each in log.describe_group("count").members] == [1] * 8
                    until("several windows have closed", lambda: feed.at_ms > START_MS + 200_000)
                finally:
                    feed.is_over.set()
                feeding.result()
                nodes.raftlog("deployments", "delete", "live", "--yes")
                exec(
                    program(8)
                    .replace("workers=8,", 'until="drain",')
                    .replace(".wait()", f".wait({PATIENCE_S})"),
                    {},
                )
                with log.consumer("page-totals") as consumer:
                    results = [
                        (each.key.decode(), json.loads(each.value)) for each in consumer.records(until="end")
                    ]
        finally:
            nodes.kill()
    found = [(page, each["start"], each["value"]["clicks"], each["value"]["users"]) for page, each in results]
    assert sorted(found) == sorted(duckdb.execute(SQL, [str(feed.path)]).fetchall())

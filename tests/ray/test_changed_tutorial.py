"""Changes the tutorial's deployed program under a live feed, and compares its table with DuckDB's result."""

import os
import random
import re
import tempfile
import threading

import duckdb
import pyarrow as pa
import pytest
import ray
from ray_nodes import BIN, RayNodes, attached_to
from waiting import until

import raftlog
from raftlog.actors.options import NAMESPACE, supervisor_name
from tools import manual

deltalake = pytest.importorskip("deltalake")
pytestmark = pytest.mark.slow

HOUR_MS = 3_600_000
SQL = """
SELECT origin, left_ms // $size * $size AS start, count(*), avg(predicted), max(predicted)
FROM (SELECT *, round_even(0.988::DOUBLE * dep_delay - 0.005::DOUBLE * distance, 0) AS predicted FROM flights)
WHERE distance > $distance GROUP BY ALL HAVING start < $before ORDER BY ALL
"""


class Tutorial:
    """The deployment "flights", its program, and a feed in which an hour takes three seconds."""

    def __init__(self, nodes, log, folder):
        self.nodes, self.log, self.code, self.table = nodes, log, folder / "code", folder / "table"
        self.code.mkdir()
        guide = manual.read(manual.ROOT / "docs/start/tutorial.md")
        self.program = re.findall(r"```python\n(.*?)```", guide, re.DOTALL)[-1]
        (self.filter,) = re.findall(r"`(where=lambda .*?)`", guide)
        self.flights, self.now_ms, self.is_over = [], 1_362_736_800_000, threading.Event()
        log.create_topic("takeoffs", partitions=3)

    def feed(self):
        rng = random.Random(1)
        with self.log.producer(value_serializer=raftlog.serde.json) as producer:
            while not self.is_over.wait(1):
                self.now_ms += HOUR_MS // 3
                for origin in ("EWR", "JFK", "LGA"):
                    for partition, distance in enumerate((200, 1000, 2400)):
                        flight = {"origin": origin, "distance": distance, "left_ms": self.now_ms}
                        self.flights.append(flight | {"dep_delay": rng.randrange(120)})
                        producer.send("takeoffs", self.flights[-1], partition=partition)

    def deploy(self, old="", new="", exit_code=0):
        assert old in self.program
        self.program = self.program.replace(old, new)
        (self.code / "pipeline.py").write_text(self.program)
        command = "python", "pipeline.py", str(self.table)
        return self.run(
            "deploy", "flights", "--working-dir", str(self.code), "--", *command, exit_code=exit_code
        )

    def run(self, *arguments, exit_code=0):
        done = self.nodes.run("raftlog", *arguments)
        print(output := " ".join((done.stdout + done.stderr).split()), flush=True)
        assert done.returncode == exit_code, output
        return output

    def running_jobs(self):
        status = raftlog.deployments()["flights"].describe()
        assert (status.state, status.restarts) == ("running", 0)
        return [job.job_id for job in status.jobs if job.state == "running" and job.version == status.version]

    def rows(self):
        if not deltalake.DeltaTable.is_deltatable(str(self.table)):
            return []
        rows = deltalake.DeltaTable(self.table).to_pyarrow_table().to_pylist()
        columns = "airport", "start", "flights", "delay", "worst"
        return sorted((tuple(map(row.get, columns)) for row in rows), key=lambda row: row[:2])

    def table_and_reference(self, size=HOUR_MS, distance=0):
        """Wait until the table has all flights up to the present, and return its rows and DuckDB's."""
        before = self.now_ms
        until("the feed has passed the present window", lambda: self.now_ms > before + size + HOUR_MS)
        with duckdb.connect() as sql:
            sql.register("flights", pa.Table.from_pylist(self.flights[:]))
            expected = sql.execute(SQL, {"size": size, "distance": distance, "before": before}).fetchall()
        counts = [row[:3] for row in expected]
        until(
            "the table is up to date",
            lambda: [row[:3] for row in self.rows() if row[1] < before] == counts,
            every_s=2,
        )
        return [row for row in self.rows() if row[1] < before], expected


@pytest.fixture
def tutorial(tmp_path):
    with tempfile.TemporaryDirectory(prefix="ray-", ignore_cleanup_errors=True) as sessions:
        variables = {
            "PATH": f"{BIN}{os.pathsep}{os.environ['PATH']}",
            "RAFTLOG_STATE_DIR": f"{sessions}/state",
        }
        nodes = RayNodes(tmp_path, sessions, 1, cpus=2, dashboard=True, **variables)
        try:
            nodes.raftlog("start", "--data-dir", "$RAFTLOG_DISK/data")
            with attached_to(nodes), raftlog.connect() as log:
                tutorial = Tutorial(nodes, log, tmp_path)
                (feeder := threading.Thread(target=tutorial.feed)).start()
                try:
                    yield tutorial
                finally:
                    tutorial.is_over.set()
                    feeder.join()
        finally:
            nodes.kill()


def shorten_confirmation():
    """Let the further deploys succeed as soon as every group has shown progress after five seconds."""

    def shorten(_):
        from raftlog.deployment import verdict

        verdict.CONFIRM_S = 5.0

    ray.get(ray.get_actor(supervisor_name("default"), NAMESPACE).__ray_call__.remote(shorten))


@pytest.mark.timeout(1200)
def test_the_pipeline_is_changed_rolled_back_and_rewound(tutorial):
    tutorial.deploy()
    shorten_confirmation()
    output = tutorial.deploy("agg.count(),", 'agg.count(), "worst": agg.max("predicted"),')
    assert 'will have null for worst=max("predicted")' in output
    rows, expected = tutorial.table_and_reference()
    assert all(row in (whole, (*whole[:4], None)) for row, whole in zip(rows, expected, strict=True))
    assert rows[0][4] is None
    assert rows[-1] == expected[-1]

    assert "warning" not in tutorial.deploy('"takeoffs", predict', f'"takeoffs", predict, {tutorial.filter}')
    assert "open windows drop delay=" in tutorial.deploy(', "delay": agg.mean("predicted")', "")

    jobs = tutorial.running_jobs()
    output = tutorial.deploy('"1h"', '"2h"', exit_code=1)
    assert "version 4 is still running" in output
    assert "rebuild it from a new output topic" in output
    assert tutorial.running_jobs() == jobs
    assert "will have null for delay=" in tutorial.run("deployments", "rollback", "flights")

    # The filter empties no window, so the rewind replaces every row.
    tutorial.run("deployments", "pause", "flights")
    tutorial.run(*re.search(r"`raftlog (groups rewind .*?)`", output)[1].split(), "--yes")
    tutorial.run("deployments", "resume", "flights")
    rows, expected = tutorial.table_and_reference(distance=500)
    assert rows == expected
    assert tutorial.running_jobs()


@pytest.mark.timeout(1200)
def test_the_table_is_rebuilt_for_another_window_size(tutorial):
    tutorial.deploy()
    tutorial.run("deployments", "pause", "flights")
    tutorial.run("groups", "rewind", "hourly", "--to", "earliest", "--yes")
    tutorial.program = tutorial.program.replace("forecasts-hourly", "forecasts-2h")
    tutorial.table = tutorial.table.with_name("table-2h")
    tutorial.deploy('"1h"', '"2h"')
    tutorial.run("deployments", "resume", "flights")
    rows, expected = tutorial.table_and_reference(size=2 * HOUR_MS)
    assert rows == [(*each[:4], None) for each in expected]
    assert tutorial.running_jobs()
    assert "all is well" in tutorial.run("health")

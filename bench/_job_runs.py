"""Runs the jobs of ``_jobs.py`` on a broker in this process, and checks their results.

Each run of raftlog has a worker process of its own. This file also runs with release 1.9.0, as
``python bench/_job_runs.py FOLDER``. It then reads calls of :class:`Runner`'s methods from its standard
input, and prints their results, each as a line of JSON.
"""

import hashlib
import json
import os
import pickle
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, redirect_stdout
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple
from uuid import uuid4

import _answers
from _inputs import Input, Row, rows_of, write_backlog, write_steadily
from _jobs import JOBS, MILLION_KEYS
from _profile import sampler, show_profile
from _rounds import Metrics, in_new_process

import raftlog
from raftlog.testing import LocalCluster

LIVE_PER_S: Final = 200
LIVE_APART_MS: Final = 100
"""On the live stream, event time runs twenty times as fast as the clock, so that windows close."""
WORKER: Final = Path(__file__).with_name("_job_worker.py")


class Expected(NamedTuple):
    """The correct results of a job, those of them that must be written, and the number of valid records."""

    answers: _answers.Answers
    required: set[Any]
    records: int


class Runner:
    """Measures single runs of jobs on one broker.

    With ``profile``, a method profiles the worker, and writes its stacks to the file of that name.
    """

    def __init__(self, cluster: LocalCluster) -> None:
        self.log: raftlog.Log = cluster.log
        self._saved = Path(cluster.data_dir)

    def backlog(self, name: str, records: int, profile: str | None) -> Metrics:
        """Measure a job on records that are written beforehand."""
        topics, expected = self._prepare_backlog(name, records)
        with self._new_sink(name) as sink:
            measured = self._run_worker(name, topics, sink, expected, profile)
            self._check(name, sink, expected)
            if name == MILLION_KEYS:
                measured["transaction_mb"] = self._largest_transaction_bytes(sink) / 1e6
        return measured

    def backlog_in(
        self, flink: Callable[..., Metrics], name: str, records: int, *, checks: bool = True
    ) -> Metrics:
        """Measure the same job in Flink."""
        topics, expected = self._prepare_backlog(name, records)
        with self._new_sink(name) as sink:
            measured = flink(",".join(topics), sink, *JOBS[name].flink[1:])
            if checks:
                self._check(name, sink, expected)
        return measured

    def live(self, name: str, records: int, profile: str | None) -> Metrics:
        """Measure a job on records that another process writes at a steady rate."""
        shape = JOBS[name].input._replace(apart_ms=LIVE_APART_MS)
        rows = rows_of(shape, records)
        expected = _expected(name, rows)
        with self._new_sink(name) as sink, ThreadPoolExecutor(1) as pool:
            topics = self._create_sources(f"{sink}-in", shape)
            working = pool.submit(self._run_worker, name, topics, sink, expected, profile)
            while f"{sink}.state" not in self.log.topics() and not working.done():
                time.sleep(0.1)
            in_new_process(write_steadily, self.log, topics, rows, LIVE_PER_S)
            measured = working.result()
            self._check(name, sink, expected)
        return measured

    def _prepare_backlog(self, name: str, records: int) -> tuple[list[str], Expected]:
        """Return the topics with a job's input, and its correct results. Create both if they are missing."""
        shape = JOBS[name].input
        prefix = f"{name}-{records}-{hashlib.sha256(repr(shape).encode()).hexdigest()[:8]}"
        saved = self._saved / f"{prefix}.pickle"
        if not saved.exists():
            rows = rows_of(shape, records)
            topics = self._create_sources(f"{prefix}-{uuid4().hex[:8]}", shape)
            write_backlog(self.log, topics, rows, shape.batch_records)
            saved.write_bytes(pickle.dumps((topics, _expected(name, rows))))
        prepared: tuple[list[str], Expected] = pickle.loads(saved.read_bytes())
        return prepared

    def _create_sources(self, prefix: str, shape: Input) -> list[str]:
        topics = [f"{prefix}-{number}" for number in range(shape.topics)]
        for topic in topics:
            self.log.create_topic(topic, shape.partitions)
        return topics

    @contextmanager
    def _new_sink(self, name: str) -> Iterator[str]:
        """Yield a new topic, and then delete it and all topics that are named after it."""
        sink = uuid4().hex
        self.log.create_topic(sink, JOBS[name].input.partitions)
        if name == MILLION_KEYS:
            # Compaction would hide how large the transactions were.
            config = {"cleanup_policy": "compact", "min_compaction_lag_ms": 86_400_000}
            self.log.create_topic(f"{sink}.state", config=config)
        try:
            yield sink
        finally:
            for topic in self.log.topics():
                if sink in topic:
                    self.log.delete_topic(topic)

    def _run_worker(
        self, name: str, topics: Sequence[str], sink: str, expected: Expected, profile: str | None
    ) -> Metrics:
        with tempfile.TemporaryDirectory() as folder:
            order, result = Path(folder, "order"), Path(folder, "result")
            given = self.log, os.getpid(), name, topics, sink, expected.records, len(expected.required)
            order.write_bytes(pickle.dumps(given))

            command = [sys.executable, str(WORKER), str(order), str(result)]
            environment = os.environ | {"PYTHONPATH": str(Path(raftlog.__file__).parents[1])}
            run = partial(subprocess.run, env=environment, stdout=sys.stderr)
            if profile is None:
                run(command, check=True)
            else:
                # py-spy can report an error when the worker exits, so only a missing result shows a failure.
                run([*sampler(Path(profile)), *command], check=False)
                show_profile(Path(profile))
            measured: Metrics = json.loads(result.read_text())
        return measured

    def _check(self, name: str, sink: str, expected: Expected) -> None:
        job = JOBS[name]
        # Early results count as outputs, so such a worker may be stopped before its last final result.
        required = set() if job.has_early_results else expected.required
        with self.log.consumer(sink) as consumer:
            outputs = consumer.records(until="end")
            _answers.check(outputs, expected.answers, required, is_join=job.input.keyed_by == "pair")

    def _largest_transaction_bytes(self, sink: str) -> int:
        """Return the most bytes of keys and values that one transaction wrote to the state or to the sink."""
        largest = 0
        for topic in (sink, f"{sink}.state"):
            size = next_offset = 0
            with self.log.consumer(topic) as consumer:
                for record in consumer.records(until="end"):
                    if record.offset != next_offset:  # The marker that ends a transaction takes an offset.
                        size = 0
                    size += len(record.key or b"") + len(record.value or b"")
                    largest = max(largest, size)
                    next_offset = record.offset + 1
        return largest


def _expected(name: str, rows: Sequence[Row]) -> Expected:
    answers = JOBS[name].answers(rows)
    valid = sum(row.user is not None for row in rows)
    return Expected(answers, _answers.due(answers, rows, JOBS[name].lateness_ms), valid)


def serve(folder: str) -> None:
    """Start a broker in this folder, and run the calls on the standard input until that is closed."""
    results = sys.stdout
    with LocalCluster(kafka=True, data_dir=folder) as cluster, redirect_stdout(sys.stderr):
        runner = Runner(cluster)
        for line in sys.stdin:
            method, *given = json.loads(line)
            print(json.dumps(getattr(runner, method)(*given)), file=results, flush=True)


if __name__ == "__main__":
    serve(sys.argv[1])

"""Drives a real Jupyter kernel on Ray through the cycle of running, interrupting and editing a worker."""

from __future__ import annotations

import os
import tempfile
from collections import Counter
from collections.abc import Iterator

import pytest
import ray
from jupyter_client.manager import KernelManager
from waiting import PATIENCE_S, until

import raftlog

CELL = """
def label(record):
    return b"{version} " + record.{attribute}

log.process("in{workers}", "out{workers}", "label{workers}", label, workers={workers}, until={until!r}){wait}
None  # Jupyter would keep the value of the last expression, which may be the handle.
"""


class Notebook:
    """Runs cells in a kernel, as Jupyter does."""

    def __init__(self, manager: KernelManager) -> None:
        self.manager = manager
        self.client = manager.client()
        self._cell = ""

    def begin(self, code: str) -> None:
        """Start running a cell."""
        self._cell = self.client.execute(code, stop_on_error=False)

    def finish(self) -> tuple[str | None, str]:
        """Wait for the cell to end. Return the name of its exception, if any, and all that it shows."""
        error, shown = None, ""
        while True:
            message = self.client.get_iopub_msg(timeout=PATIENCE_S)
            content = message["content"]
            error = content.get("ename", error)
            shown += content.get("text", "") + "\n".join(content.get("traceback", ()))
            is_own = message["parent_header"].get("msg_id") == self._cell
            if is_own and content.get("execution_state") == "idle":
                return error, shown

    def run(self, code: str) -> str:
        """Run a cell that must succeed, and return what it shows."""
        self.begin(code)
        error, shown = self.finish()
        assert error is None, shown
        return shown


@pytest.fixture(scope="module")
def notebook(log: raftlog.Log) -> Iterator[Notebook]:
    with tempfile.TemporaryDirectory(prefix="kernel-") as folder:
        manager = KernelManager(
            transport="ipc", ip=f"{folder}/socket", connection_file=f"{folder}/kernel.json"
        )
        address = ray.get_runtime_context().gcs_address
        manager.start_kernel(cwd=folder, env={**os.environ, "IPYTHONDIR": folder, "RAY_ADDRESS": address})
        notebook = Notebook(manager)
        try:
            notebook.client.start_channels()
            notebook.client.wait_for_ready(PATIENCE_S)
            notebook.run(f"import ray, raftlog\nray.init({address!r})\nlog = raftlog.connect({log.name!r})")
            yield notebook
        finally:
            notebook.client.stop_channels()
            manager.shutdown_kernel()


@pytest.mark.parametrize("workers", [1, 2])
def test_each_record_has_one_result_from_the_code_that_was_current(
    log: raftlog.Log, notebook: Notebook, workers: int
) -> None:
    source, sink, group = (f"{name}{workers}" for name in ("in", "out", "label"))
    expected: list[bytes] = []

    def cell(version: str, attribute: str = "value", until: str | None = None, wait: str = ".wait()") -> str:
        return CELL.format(version=version, attribute=attribute, workers=workers, until=until, wait=wait)

    def send(version: str, count: int = 40) -> None:
        """Send records whose results must come from this version of the function."""
        with log.producer() as producer:
            for number in range(len(expected), len(expected) + count):
                producer.send(source, b"%d" % number, partition=number % 4)
                expected.append(f"{version} {number}".encode())

    def results() -> Counter[bytes]:
        with log.consumer(sink) as consumer:
            return Counter(record.value for record in consumer.records(until="end"))

    def check() -> None:
        until("all records have results", lambda: results().total() >= len(expected), every_s=0.2)
        assert results() == Counter(expected)

    for topic in (source, sink):
        log.create_topic(topic, partitions=4)

    # Run a cell, and interrupt it.
    send("first")
    notebook.begin(cell("first"))
    check()
    notebook.manager.interrupt_kernel()
    assert notebook.finish()[0] == "KeyboardInterrupt"

    # Make a typo.
    send("second", count=8)
    notebook.begin(cell("second", attribute="valeu", until="end"))
    error, shown = notebook.finish()
    assert "ProcessingFailed" in str(error), shown
    assert "all calls have failed" in shown
    assert "valeu" in shown
    assert f"{source}.dead" not in log.topics()

    # Correct it, and run that cell twice.
    for _ in range(2):
        notebook.run(cell("second", until="end"))
    check()

    # Run a cell twice that does not wait, and edit it.
    for _ in range(2):
        assert "other code" not in notebook.run(cell("third", wait=""))
    send("third")
    check()
    assert "other code" in notebook.run(cell("fourth", wait=""))
    send("fourth")
    check()
    notebook.run(f"log.stop_processors({group!r})")
    send("fourth")
    assert "other code" not in notebook.run(cell("fourth", until="end"))
    check()


def test_a_pool_reports_its_dead_letters_once(log: raftlog.Log, notebook: Notebook) -> None:
    log.create_topic("mixed", partitions=2)
    with log.producer() as producer:
        for _ in range(7):
            producer.send("mixed", b"bad", partition=0)
        producer.send("mixed", b"1", partition=1)
    shown = notebook.run(
        "def parse(record): int(record.value)\n"
        "log.process('mixed', None, 'parse', parse, workers=2, until='end', dead_letter_on=ValueError).wait()"
    )
    assert shown.count("this run has written 7 dead letters") == 1, shown


def test_each_task_has_the_result_of_the_worker_that_was_current(
    log: raftlog.Log, notebook: Notebook
) -> None:
    log.create_topic("jobs")
    queue = log.queue("jobs")
    notebook.run("import threading\njobs = log.queue('jobs')")
    define = "def label(task): return b'{} ' + task.{}\n".format
    on_thread = "threading.Thread(target=jobs.work, args=[label], daemon=True).start()\n"
    # The warning comes from the new thread, so let the cell last until that has finished a task.
    one_task = "jobs.result(jobs.put('x'))\n"

    def check(ids: list[str], version: str) -> None:
        assert {queue.result(each, PATIENCE_S) for each in ids} == {f"{version} x".encode()}

    # Run a cell, and interrupt it.
    notebook.begin(define("first", "value") + "jobs.work(label)")
    check(queue.put_many(["x"] * 20), "first")
    notebook.manager.interrupt_kernel()
    assert notebook.finish()[0] is None

    # Make a typo, and correct it. The same handle works again each time.
    ids = queue.put_many(["x"] * 20)
    notebook.begin(define("second", "valeu") + "jobs.work(label, until='end')")
    error, shown = notebook.finish()
    assert "ProcessingFailed" in str(error), shown
    assert "valeu" in shown
    notebook.run(define("second", "value") + "jobs.work(label, until='end')")
    assert queue.size() == 0
    check(ids, "second")

    # Run a cell twice that does not wait, and edit it.
    for _ in range(2):
        assert "other code" not in notebook.run(define("third", "value") + on_thread + one_task)
    until_new = "while jobs.result(jobs.put('x')) != b'fourth x': pass"
    assert "other code" in notebook.run(define("fourth", "value") + on_thread + until_new)
    check(queue.put_many(["x"] * 40), "fourth")

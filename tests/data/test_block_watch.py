"""Exactly-once writes when Ray retries a task whose output has other sizes the second time."""

from __future__ import annotations

import gc
import os
import subprocess
import sys
from functools import partial
from pathlib import Path

import pyarrow as pa
import pytest
import ray
import ray.data
from ray.experimental.internal_kv import _internal_kv_list, _internal_kv_put
from waiting import until

import raftlog
from raftlog.data import block_watch, run_settings, sink
from raftlog.data.block_watch import WATCH_KEY, BlockWatch
from raftlog.errors import ConfigError, TransactionAborted
from tests.data.tables.lake_kit import Lake

COUNT = 600
ROWS = pa.schema({"id": pa.string(), "answer": pa.string()})
IDS = sorted(map(str, range(COUNT)))
RETRIED = {"raises": True, "retry_exceptions": True}
"""Makes Ray retry the task without a new worker, which is slow to start."""


def answered(
    questions, folder: Path, *, shrinks=True, failures=1, raises=False, block_bytes=50_000, **options
):
    """Return a Dataset whose function fails after it has passed blocks on. With ``shrinks``, its answers are
    shorter in each retry.
    """

    def answer(batch):
        failed = len(list(folder.glob("failed-*")))
        first = int(batch["id"][0].as_py())
        if first == 0:
            (folder / f"began-{len(list(folder.glob('began-*')))}").touch()
        # The first attempt of each run fails, so that a run has two attempts.
        if first == 500 and failed < failures and len(list(folder.glob("began-*"))) == 2 * failed + 1:
            (folder / f"failed-{failed}").touch()
            if raises:
                raise ValueError("try again")
            os._exit(1)
        length = 1000 - 200 * failed * shrinks
        return pa.table({"id": batch["id"].cast(pa.string()), "answer": ["x" * length] * len(batch)})

    class Model:
        def __call__(self, batch):
            return answer(batch)

    questions.context.target_max_block_size = block_bytes
    function = Model if "concurrency" in options else answer
    # With other resources than the write, the function is not fused with it.
    return questions.map_batches(function, batch_size=10, batch_format="pyarrow", num_cpus=0.5, **options)


def questions_of(log, name):
    if name not in log.topics():
        log.create_topic(name)
        log.create_topic(f"{name}-out")
        with log.producer() as producer:
            producer.send_batch(name, [b'{"id": "%d"}' % number for number in range(COUNT)])
    schema = pa.schema({"id": pa.string()})
    return raftlog.read_topic(name, group=name, schema=schema, override_num_blocks=1, log=log)


def write(log, name, questions, answers):
    commit = (name, raftlog.offsets_of(questions))
    raftlog.write_topic(answers, f"{name}-out", value="answer", key="id", commit=commit, log=log)


def written(log, name):
    with log.consumer(f"{name}-out") as consumer:
        return sorted(record.key.decode() for record in consumer.records(until="end"))


def attempts(folder):
    return len(list(folder.glob("began-*")))


def writer_of(kind, log, name, folder):
    """Return a function that writes a Dataset to a topic or a table, and one that reads the ids back."""
    if kind == "topic":
        log.create_topic(f"{name}-out")
        to_topic = partial(raftlog.write_topic, topic=f"{name}-out", value="answer", key="id", log=log)
        return to_topic, partial(written, log, name)
    lake = Lake(kind, folder)
    return partial(lake.write, create=ROWS, log=log), lambda: sorted(each for (each,) in lake.rows("id"))


def one_row():
    return ray.data.from_arrow(pa.table({"id": ["0"], "answer": ["x"]}))


WITH_FEW_TASKS = {
    "no blocks": (lambda: ray.data.from_blocks([]), []),
    "an empty block": (lambda: ray.data.from_arrow(ROWS.empty_table()), []),
    "a limit of zero": (lambda: one_row().limit(0), []),
    "a filter that drops everything": (lambda: one_row().filter(lambda row: False), []),
    "a function that yields nothing": (lambda: one_row().map_batches(lambda batch: (yield from ())), []),
    "materialized without rows": (lambda: one_row().filter(lambda row: False).materialize(), []),
    "no map": (one_row, ["0"]),
    "materialized": (lambda: one_row().map(lambda row: row).materialize(), ["0"]),
    "a sort": (lambda: one_row().sort("id"), ["0"]),
    "a union": (lambda: one_row().materialize().union(one_row()), ["0", "0"]),
}


@pytest.mark.slow
def test_the_watch_reaches_a_worker_that_lacks_raftlog():
    program = (
        "import pickle, sys; sys.modules['raftlog'] = None; pickle.loads(sys.stdin.buffer.read());"
        f"from {block_watch._TRANSFORMER} import MapTransformer; assert MapTransformer.raftlog_records_blocks"
    )
    subprocess.run([sys.executable, "-c", program], input=ray.cloudpickle.dumps(BlockWatch()), check=True)


@pytest.mark.ray
@pytest.mark.usefixtures("ray_data")
class TestOnRay:
    def test_ray_alone_still_loses_rows(self, tmp_path):
        """If this fails, Ray may have fixed the fault, and ``block_watch.py`` may no longer be needed."""
        rows = answered(ray.data.range(COUNT, override_num_blocks=1), tmp_path).take_all()
        assert sorted(row["id"] for row in rows) != IDS

    @pytest.mark.parametrize(
        ("name", "options", "expected_attempts"),
        [
            ("function", {}, 3),
            ("class", {"concurrency": 1}, 3),
            ("exception", RETRIED, 3),
            ("same-sizes", {"shrinks": False}, 2),
            ("one-block", {"block_bytes": 10**8, **RETRIED}, 2),
        ],
    )
    def test_a_topic_gets_each_row_once(self, log, tmp_path, name, options, expected_attempts):
        questions = questions_of(log, name)
        write(log, name, questions, answered(questions, tmp_path, **options))
        assert (written(log, name), attempts(tmp_path)) == (IDS, expected_attempts)

    @pytest.mark.parametrize("kind", ["delta", "iceberg", "parquet"])
    def test_a_table_gets_each_row_once(self, log, tmp_path, kind):
        questions, lake = questions_of(log, kind), Lake(kind, tmp_path)
        if can_retry_in_place := hasattr(questions.context, "retried_map_errors"):
            questions.context.retried_map_errors, questions.context.max_map_retries = True, 1
        answers = answered(questions, tmp_path, raises=can_retry_in_place)
        lake.write(answers, create=ROWS, commit=(kind, raftlog.offsets_of(questions)), log=log)
        assert (sorted(each for (each,) in lake.rows("id")), attempts(tmp_path)) == (IDS, 3)

    @pytest.mark.parametrize("is_materialized", [False, True])
    def test_a_write_that_cannot_be_exact_commits_nothing_and_its_advice_works(
        self, log, tmp_path, is_materialized
    ):
        name = f"inexact-{is_materialized}"
        questions = questions_of(log, name)
        answers = answered(questions, tmp_path, failures=3, **RETRIED)
        with pytest.raises(TransactionAborted, match="target_max_block_size = None"):
            write(log, name, questions, answers.materialize() if is_materialized else answers)
        assert written(log, name) == []
        questions, folder = questions_of(log, name), tmp_path / "again"
        folder.mkdir()
        write(log, name, questions, answered(questions, folder, block_bytes=None, **RETRIED).materialize())
        assert (written(log, name), attempts(folder)) == (IDS, 2)

    @pytest.mark.parametrize("kind", ["topic", "delta", "iceberg", "parquet"])
    def test_nothing_is_committed_if_ray_bypasses_the_watch(self, log, tmp_path, monkeypatch, kind):
        name = f"bypassed-{kind}"
        write_rows, read_ids = writer_of(kind, log, name, tmp_path)
        write_rows(one_row())
        # The workers look for the watch under its usual name, so they run their tasks without recording them.
        monkeypatch.setattr(run_settings, "WATCH_KEY", "unknown to the workers")
        questions = questions_of(log, f"{name}-in")
        answers = answered(questions, tmp_path, failures=0)
        with pytest.raises(ConfigError, match="tasks ran without MapTransformer"):
            write_rows(answers, commit=(f"{name}-in", raftlog.offsets_of(questions)))
        assert read_ids() == ["0"]
        assert questions_of(log, f"{name}-in").count() == COUNT

    @pytest.mark.parametrize("kind", ["topic", "delta", "parquet"])
    def test_a_dataset_with_few_or_no_tasks_does_not_look_like_a_bypass(self, log, tmp_path, kind):
        write_rows, read_ids = writer_of(kind, log, f"few-{kind}", tmp_path)
        for create, _ in WITH_FEW_TASKS.values():
            write_rows(create())
        assert read_ids() == [each for _, ids in WITH_FEW_TASKS.values() for each in ids]

    def test_a_materialized_second_input_of_a_union_is_checked(self, log, tmp_path):
        first, second = questions_of(log, "union-first"), questions_of(log, "union")
        answers = answered(second, tmp_path, **RETRIED).materialize()
        with pytest.raises(TransactionAborted, match="other sizes"):
            write(log, "union", second, first.add_column("answer", lambda rows: rows["id"]).union(answers))
        assert written(log, "union") == []

    def test_a_retry_in_an_earlier_iteration_does_not_fail_a_write(self, log, tmp_path):
        questions = questions_of(log, "looked-at")
        answers = answered(questions, tmp_path, **RETRIED)
        assert sum(len(batch["id"]) for batch in answers.iter_batches()) != COUNT
        write(log, "looked-at", questions, answers)
        assert written(log, "looked-at") == IDS

    def test_a_block_that_is_reconstructed_differently_during_the_transaction_aborts_it(
        self, log, tmp_path, monkeypatch
    ):
        encode, fetched, watches = sink._encode_dataset, sink._fetched, []

        def encode_and_remember(*arguments):
            result = encode(*arguments)
            watches.append(result[2][-1])
            return result

        def reconstruct(blocks):
            key = _internal_kv_list(str(watches[0]), namespace="fun")[0]
            _internal_kv_put(key.rpartition(b"/")[0] + b"/1,1", b"", namespace="fun")
            return fetched(blocks)

        monkeypatch.setattr(sink, "_encode_dataset", encode_and_remember)
        monkeypatch.setattr(sink, "_fetched", reconstruct)
        questions = questions_of(log, "reconstructed")
        with pytest.raises(TransactionAborted, match="other sizes"):
            write(log, "reconstructed", questions, answered(questions, tmp_path, failures=0))
        assert written(log, "reconstructed") == []

    def test_the_keys_of_a_dataset_go_when_it_is_no_longer_used(self, log):
        def keys():
            gc.collect()
            BlockWatch()
            return _internal_kv_list(prefix, namespace="fun")

        questions = questions_of(log, "forgotten").materialize()
        prefix = str(questions.context.get_config(WATCH_KEY))
        assert keys()
        del questions
        until("the keys are deleted", lambda: not keys())

    def test_the_keys_of_a_program_go_when_it_is_killed(self):
        program = (
            "import os, sys, ray; from ray.experimental.internal_kv import _internal_kv_put as put;"
            "from raftlog.data.block_watch import BlockWatch; ray.init(sys.argv[1]); key = str(BlockWatch());"
            "put(key, b'', namespace='fun'); print(key, flush=True); os.kill(os.getpid(), 9)"
        )
        command = [sys.executable, "-c", program, ray.get_runtime_context().gcs_address]
        key = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False).stdout.split()[-1]
        assert ":raftlog:" in key
        until("Ray deletes the key", lambda: not _internal_kv_list(key, namespace="fun"))

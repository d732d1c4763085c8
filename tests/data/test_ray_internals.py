"""A change in Ray Data's private API causes a clear error, and read tasks meet Ray's expectations."""

from __future__ import annotations

import json
from types import SimpleNamespace

import pytest
import ray.cloudpickle

from raftlog.data import source
from raftlog.data.ray_internals import limited_reads, materialized_task_ids, passes_numpy
from raftlog.data.typed import TypedValues
from raftlog.errors import ConfigError
from raftlog.schemas.inferring import infer_schema

CHANGED = r"private API of Ray Data .* has changed"


def test_missing_plan_is_reported() -> None:
    with pytest.raises(ConfigError, match=CHANGED):
        source.offsets_of(SimpleNamespace(write_datasink=None))


@pytest.mark.parametrize("name", ["Limit", "InputData", "MapBatches"])
def test_a_renamed_operator_is_reported(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    """If a limit went unnoticed, the offsets of unread records would be committed."""
    operator = SimpleNamespace(input_dependencies=[])
    ds = SimpleNamespace(write_datasink=None, _logical_plan=SimpleNamespace(dag=operator))

    def examine():
        return list(limited_reads(ds)), materialized_task_ids(ds), passes_numpy(operator)

    assert examine() == ([], set(), False)
    monkeypatch.delattr(f"ray.data._internal.logical.operators.{name}")
    with pytest.raises(ConfigError, match=CHANGED):
        examine()


def test_plan_without_its_source_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    plan = SimpleNamespace(dag=SimpleNamespace(input_dependencies=[]))
    ds = SimpleNamespace(write_datasink=None, _logical_plan=plan)
    monkeypatch.setattr("ray.is_initialized", lambda: True)
    monkeypatch.setattr("ray.data.read_datasource", lambda *_, **__: ds)
    with pytest.raises(ConfigError, match=CHANGED):
        source.dataset_of(source.TopicDatasource(None, [], ["value"], "read_committed"), {"parallelism": 1})


@pytest.mark.slow
def test_read_task_of_wide_events_is_small_and_has_a_name() -> None:
    values = [
        json.dumps({f"kind{kind}": {f"field{n}": "x" for n in range(100)}}).encode() for kind in range(40)
    ]
    typed = TypedValues(infer_schema(values), None, "column")
    (task,) = source.TopicDatasource(None, [], [], "read_committed", typed).get_read_tasks(1)
    assert task.read_fn.__name__
    assert len(ray.cloudpickle.dumps(task)) < 1024 * 1024, "Ray warns about tasks larger than 1 MiB"

"""Tests which values a task's result may have, and that no part of one is lost."""

import json

import msgspec
import pydantic
import pytest

from raftlog import serde
from raftlog.errors import InvalidRecord, TaskFailed
from tests.queues.queue_world import TOPIC, QueueWorld


class Options(pydantic.BaseModel):
    size: int = 0


class Job(pydantic.BaseModel):
    prompt: str = pydantic.Field(validation_alias="text")
    options: Options | None = None


class OpenJob(pydantic.BaseModel, extra="allow"):
    prompt: str


class StructJob(msgspec.Struct):
    prompt: str


def result_of(returned, **settings):
    async def use():
        async with world.log("ann") as log, log.queue(TOPIC, **settings) as queue:
            task_id = await queue.put({"prompt": "cat"})
            for task in await queue.take(1):
                with task:
                    task.result = returned
            return await queue.result(task_id)

    with QueueWorld(1, partitions=1) as world:
        return world.run(use(), "ann")


@pytest.mark.parametrize(("returned", "read"), [(0, 0), (0.5, 0.5), (False, False), ((1, "a"), [1, "a"])])
def test_numbers_booleans_and_tuples_are_json(returned, read):
    assert json.loads(result_of(returned)) == read


@pytest.mark.parametrize(
    ("kind", "returned", "message"),
    [
        (serde.pydantic(Job), {"prompt": "cat", "url": "a"}, "fields of the result: url"),
        (serde.pydantic(Job), {"text": "cat", "options": {"seed": 1}}, "fields of the result: options.seed"),
        (serde.msgspec(StructJob), {"prompt": "cat", "url": "a"}, "fields of the result: url"),
        (serde.pydantic(Job), 7, "cannot serialise the result"),
    ],
)
def test_the_model_of_the_tasks_does_not_truncate_a_result(kind, returned, message):
    with pytest.raises(TaskFailed, match=f"(?s){message}.*result_serde=raftlog.serde.json"):
        result_of(returned, serde=kind, dead_letter_on=InvalidRecord)
    assert result_of(returned, serde=kind, result_serde=serde.json) == returned


@pytest.mark.parametrize(
    ("model", "returned", "setting"),
    [
        (Job, {"text": "dog"}, "serde"),
        (OpenJob, {"prompt": "dog", "url": "a"}, "serde"),
        (Job, {"prompt": "dog", "url": "a"}, "result_serde"),
    ],
)
def test_a_result_that_its_model_describes_is_written(model, returned, setting):
    read = result_of(returned, **{setting: serde.pydantic(model)})
    assert read == model.model_validate(returned, by_name=True)

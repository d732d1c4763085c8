"""Pickles of public values that users stored with release 1.9 still load, with all of their fields."""

import importlib
import pickle

import pytest

from raftlog._old_pickles import MOVED
from raftlog.client.admin.descriptions import TopicDescription
from raftlog.queues.task import TaskId

DESCRIPTION = (
    b"\x80\x05\x95\xc1\x00\x00\x00\x00\x00\x00\x00\x8c\t_operator\x94\x8c\x04call\x94\x93\x94\x8c\x08builtins"
    b"\x94\x8c\x07getattr\x94\x93\x94\x8c!raftlog.client.admin.descriptions\x94\x8c\x10TopicDescription\x94"
    b"\x93\x94\x8c\x0b_add_fields\x94\x8c\x06typing\x94\x8c\x04cast\x94\x93\x94\x87\x94R\x94}\x94\x8c\t"
    b"restoring\x94C\x10\x80\x05\x95\x05\x00\x00\x00\x00\x00\x00\x00\x8c\x01x\x94.\x94sh\x08(\x8c\x01x\x94"
    b"h\x12h\x12h\x12t\x94R\x94\x87\x94R\x94."
)
"""A description with "x" in all five fields. The first four are pickled by position, and the last by name."""
TASK_ID = b"craftlog.client.queue.task\nTaskId\n(I1\nI2\nI3\ntR."


def test_a_description_keeps_the_fields_that_were_pickled_by_name():
    description = pickle.loads(DESCRIPTION)
    assert description == TopicDescription("x", "x", "x", "x", restoring="x")
    assert pickle.loads(pickle.dumps(description)) == description


def test_a_class_is_found_under_the_path_of_a_module_that_has_moved():
    task_id = pickle.loads(TASK_ID)
    assert type(task_id) is TaskId
    assert task_id == TaskId(1, 2, 3)


@pytest.mark.parametrize(("former", "current"), MOVED.items())
def test_a_former_path_resolves_to_the_current_module(former, current):
    assert importlib.import_module(former) is importlib.import_module(current)

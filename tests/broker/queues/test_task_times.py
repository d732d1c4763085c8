"""Tests that time limits stored per range of offsets behave like one deadline per task."""

from random import Random

from raftlog.broker.queues import task_times
from raftlog.broker.queues.task_times import TaskDeadlines
from raftlog.model.runs import Runs


def test_range_deadlines_expire_like_per_task_deadlines(monkeypatch):
    monkeypatch.setattr(task_times, "OUTDATED_MAX", 3)
    random, limits, single, ended = Random(1), TaskDeadlines(), {}, 0
    for now_ms in range(3_000):
        starts = [random.randrange(60) for _ in range(2)]
        tasks = Runs((start, start + random.randint(1, 12)) for start in starts)
        if random.random() < 0.6:
            due_ms = now_ms + random.randint(1, 15)
            limits.set(tasks, due_ms)
            single |= dict.fromkeys(tasks.offsets(), due_ms)
        else:
            limits.remove(tasks)
            single = {offset: due_ms for offset, due_ms in single.items() if offset not in tasks}
        assert not single or limits.next_ms <= min(single.values())
        overdue = sorted(offset for offset, due_ms in single.items() if due_ms <= now_ms)
        assert list(limits.take_overdue(now_ms).offsets()) == overdue
        single = {offset: due_ms for offset, due_ms in single.items() if due_ms > now_ms}
        ended += len(overdue)
    assert ended > 1_000

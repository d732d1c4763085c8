"""Planted bugs in task queues. See ``catalogue``.

Six other bugs are not planted here, because the clients of a whole cluster rarely hit them or cannot
distinguish them from bad luck. ``tests/broker/queues/test_deliveries.py`` and ``tests/state/test_queues.py``
cover them:

- a claim is accepted regardless of its attempt number;
- a late acknowledgement wins over the task's current holder;
- tasks are finished without the marker of the preceding transaction;
- a snapshot omits the attempt counts of failed tasks;
- a queue changes its position when it is reopened;
- a producer that only finishes tasks is forgotten.
"""

from dataclasses import replace
from typing import Any, Final

from simulator.planted.mutation import Mutation
from simulator.workloads.queue_workers import SLEEPER_S, QueueProfile

_FAULTS: Final = ("client crash", "client pause", "isolate", "leader transfer", "kill")
_BUSY: Final = QueueProfile(tasks=40, transactional=0.7, failures=0.1, aborted=0.3)
_CALM: Final = QueueProfile(tasks=200, transactional=0.0, slow=1.0, failures=0.0, aborted=0.0, is_once=True)
_RESULTS: Final = QueueProfile(
    tasks=150, transactional=0.0, slow=1.0, failures=0.0, aborted=0.0, has_results=True
)


def _planted(
    name: str, module: str, old: str, new: str, queue: QueueProfile = _BUSY, faults: tuple[str, ...] = _FAULTS
) -> Mutation:
    profile: dict[str, Any] = {
        "queue": queue,
        "producers": 1,
        "values": 5,
        "liveness": False,
        "pipeline": None,
        "compacted": None,
        # Start with correct clocks, because a leader whose clock is behind would deliver delayed tasks too
        # late.
        "clocks_ahead_ms": (),
    }
    return Mutation(name, module, old, new, faults, profile)


QUEUES: Final = (
    _planted(
        "a new leader of a queue waits for no claims",
        "raftlog.broker.queues.deliveries",
        "self._claimable_below = claims_below\n",
        "self._claimable_below = 0\n",
        _CALM,
        ("leader transfer",),
    ),
    _planted(
        "a commit forgets which tasks it finishes",
        "raftlog.state.queues",
        "            if commit:\n",
        "            if False:\n",
    ),
    _planted(
        "an abort finishes tasks",
        "raftlog.state.queues",
        "            if commit:\n",
        "            if True:\n",
    ),
    _planted(
        "a broken connection ends no lease",
        "raftlog.broker.queues.task_queues",
        """                self._end_wait(session)
                session.end_after(BROKEN_SESSION_MS, self._end_session)

""",
        """                self._end_wait(session)

""",
        replace(_BUSY, failures=0.3),
    ),
    _planted(
        "aborted tasks are given out",
        "raftlog.broker.queues.task_finder",
        "if is_marker(buffer, at) or is_gap(buffer, at) or (aborted and _is_aborted(buffer, at, aborted)):",
        "if is_marker(buffer, at):",
    ),
    _planted(
        "markers hold back the start of a queue",
        "raftlog.broker.queues.settler",
        "        if finishable:\n            self._replica.queue_command(",
        "        if False:\n            self._replica.queue_command(",
    ),
    _planted(
        "retention removes tasks that are not finished",
        "raftlog.state.queues",
        "return expired_below if kept_from is None else min(expired_below, kept_from)",
        "return expired_below",
        replace(_BUSY, sleeper_s=SLEEPER_S, settings={"segment_bytes": 64 << 10, "retention_ms": 500}),
    ),
    _planted(
        "a task that waits is removed with the finished ones behind it",
        "raftlog.broker.queues.queue_compaction",
        "done.add(0, queue.start)",
        "done.add(0, queue.start + 1)",
        replace(_BUSY, sleeper_s=SLEEPER_S, settings={"segment_bytes": 64 << 10, "retention_ms": 500}),
    ),
    _planted(
        "a key is free before the marker of its task",
        "raftlog.broker.queues.settler",
        "TaskState.STAGED)\n        answered",
        "TaskState.STAGED)\n"
        "            if self._pool.keys is not None:\n"
        "                self._pool._assign_state(self._pool.keys.finish(tasks))\n"
        "        answered",
        replace(_BUSY, is_ordered=True, transactional=1.0),
    ),
    _planted(
        "two tasks of a key are given out at once",
        "raftlog.broker.queues.key_order",
        "        self.waiting_for_key.update(Runs.of(behind))\n",
        "",
        replace(_BUSY, is_ordered=True),
    ),
    _planted(
        "a new leader sends inherited results under an id of its own",
        "raftlog.broker.queues.result_writer",
        "        self._inherited_count = len(outbox.results)\n",
        "        self._inherited_count = 0\n",
        _RESULTS,
        ("leader transfer", "kill"),
    ),
    _planted(
        "a leader takes inherited results for written",
        "raftlog.broker.queues.result_writer",
        '        self._sent_count = 0\n        """',
        '        self._sent_count = len(outbox.results)\n        """',
        _RESULTS,
        ("leader transfer", "kill"),
    ),
    _planted(
        "a task is given to two workers",
        "raftlog.broker.queues.task_table",
        "        self.move(self.outside(tasks, TaskState.ENDING, TaskState.STAGED), TaskState.HELD)\n",
        "",
    ),
    _planted(
        "a group reads the results of another group",
        "raftlog.queues.results",
        "        if label is None or label != scope.label:\n",
        "        if False:\n",
        replace(_RESULTS, tasks=30, has_second_group=True),
    ),
    _planted(
        "a put with an id ignores added partitions",
        "raftlog.queues.custom_ids",
        "        if all(response.partitions <= count for response in responses):\n",
        "        if True:\n",
        replace(_BUSY, adds_partition=True),
    ),
)

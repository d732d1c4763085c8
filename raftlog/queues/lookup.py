"""Looks up the states and results of individual tasks, counts tasks, and cancels them."""

import asyncio
import logging
import math
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple, TypeAlias

from msgspec.structs import replace

from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.admin.queues import LIFE_CACHE_S
from raftlog.client.cluster.cluster_client import ClusterClient, partition_of
from raftlog.client.cluster.metadata_cache import PartitionView, TopicView
from raftlog.client.cluster.outages import inherits_deadline, no_deadline
from raftlog.client.cluster.retry import retry
from raftlog.client.consumer.offsets import check_timeout
from raftlog.client.producer.transaction_inputs import TaskOwner
from raftlog.client.work.work import Output
from raftlog.errors import (
    Busy,
    Closed,
    ConfigError,
    PermissionDenied,
    RaftlogError,
    RequestTimeout,
    TaskLost,
    UnknownTopic,
)
from raftlog.model.runs import Runs
from raftlog.model.task_records import CANCELLED, FAILED
from raftlog.net.rpc_queues import (
    FINISHED,
    NO_WORKER,
    DescribeQueuesRequest,
    DescribeQueuesResponse,
    QueueRow,
    TaskRow,
    transactional_id_of,
)
from raftlog.queues.context import QueueContext
from raftlog.queues.custom_ids import find_by_custom_id, is_valid_custom_id
from raftlog.queues.default_group import check_default_group
from raftlog.queues.outcomes import TaskCompletion, TransactionalFinisher
from raftlog.queues.results import (
    EXPIRED,
    UNKNOWN,
    QueueScope,
    Result,
    Results,
    outcome_without_result,
    unknown_task,
)
from raftlog.queues.task import NoSuchId, TaskDescription, TaskId, TaskStatus
from raftlog.util.commands import errors_for_cluster
from raftlog.util.futures import resolve
from raftlog.util.visible import visible

log = logging.getLogger("raftlog.client")

MIN_LOOKUP_TIMEOUT_S: Final = 2.0
"""The brokers get at least this long to say whether a task has ended, even if the caller will not wait for
the task.
"""
_PRIORITIES_CACHE_S: Final = 5.0
_FIRST_FAILURE_CHECK_S: Final = 5.0
"""A wait for a result asks after this long whether its task is failing."""
_FAILURE_CHECK_MAX_S: Final = 60.0
_MISSING_QUEUE_POLL_S: Final = 0.05

_QUERIES_PER_REQUEST_MAX: Final = 5_000
"""Maximum number of tasks in one request to a leader."""


# Queries partition leaders for the states of individual tasks.
#
# Thousands of callers may be waiting for results at once, so their queries are batched into shared requests.


class TaskReport(NamedTuple):
    """A leader's description of a task, and of the queue in the task's partition."""

    task: TaskRow
    queue: QueueRow


_Query: TypeAlias = tuple[int, asyncio.Future[TaskReport | None]]


class TaskStateQueries:
    """Batches queries for the states of one queue's tasks.

    Args:
        cluster: the cluster client.
        group: the queue's group.
    """

    def __init__(self, cluster: ClusterClient, group: str) -> None:
        self._cluster = cluster
        self._group = group
        self._pending: dict[PartitionView, list[_Query]] = {}
        """The queries, per partition, that are waiting for the request in flight to complete."""

    async def ask(self, topic: TopicView, task: TaskId) -> TaskReport | None:
        """Return the state of a task. Return None if the queue does not exist in the task's partition, or if
        the partition's leader has just changed.
        """
        view = partition_of(topic, task.partition)
        asked: asyncio.Future[TaskReport | None] = asyncio.get_running_loop().create_future()
        is_asking = view in self._pending
        # Add the query first. With asyncio's eager task factory, the new task looks for queries at once.
        self._pending.setdefault(view, []).append((task.offset, asked))
        if not is_asking:
            self._cluster.spawn(self._ask_leader(view))

        report = await asked
        if report is not None and not report.task.state:
            raise unknown_task(task, topic.name)
        return report

    async def _ask_leader(self, view: PartitionView) -> None:
        """Send the pending queries for one partition in batches, until none are left."""
        in_flight: list[_Query] = []
        try:
            while pending := self._pending[view]:
                in_flight = pending[:_QUERIES_PER_REQUEST_MAX]
                self._pending[view] = pending[_QUERIES_PER_REQUEST_MAX:]
                rows = await self._describe_tasks(view, sorted({offset for offset, _ in in_flight}))
                for offset, asked in in_flight:
                    if not asked.done():
                        asked.set_result(rows.get(offset))
        except RaftlogError as error:
            self._fail_queries(view, in_flight, error)
        except asyncio.CancelledError:
            self._fail_queries(view, in_flight, Closed("the client is closed"))
            raise
        else:
            del self._pending[view]

    def _fail_queries(self, view: PartitionView, in_flight: list[_Query], error: RaftlogError) -> None:
        for _, asked in in_flight + self._pending.pop(view):
            if not asked.done():
                asked.set_exception(error)

    async def _describe_tasks(self, view: PartitionView, offsets: Sequence[int]) -> dict[int, TaskReport]:
        """Return the states of these tasks by offset, or an empty dict if the queue does not exist."""
        tasks = [(view.index, offset) for offset in offsets]
        request = DescribeQueuesRequest([view.topic_id], [self._group], tasks)
        response: DescribeQueuesResponse
        response, _ = await self._cluster.call_leader(view, request, timeout=CALL_TIMEOUT_S)
        return {row.offset: TaskReport(row, response.queues[0]) for row in response.tasks}


class TaskLookup:
    """Implements the methods of a queue that any process may call, whether or not it is a worker."""

    def __init__(self, context: QueueContext) -> None:
        self.context: Final = context
        self._cluster = context.cluster
        self._state_queries = TaskStateQueries(context.cluster, context.config.group)
        self._group_check_valid_until = math.inf if context.is_group_named else -math.inf
        self._checking_group = asyncio.Lock()
        self._cached_queue_rows: dict[int, tuple[QueueRow, float]] = {}
        """The latest description of the queue in each partition, and the time until which it is trusted."""
        self._priority_check_valid_until = -math.inf
        self._view: TopicView | None = None
        self._results: Results | None = None
        self._cancel_finisher: TransactionalFinisher | None = None

    async def _open(self) -> TopicView:
        """Open the queue, and discard what belongs to a deleted topic with the same name."""
        view = await self.context.open()
        if view is not self._view:
            self._view = view
            results, self._results = self._results, None
            if results is not None:
                self._cluster.spawn(results.close())
            finisher, self._cancel_finisher = self._cancel_finisher, None
            if finisher is not None:
                self._cluster.spawn(finisher.finish())
            self._cached_queue_rows.clear()
        return view

    # -- the queue -------------------------------------------------------------------------------------------

    async def _describe_queues(self) -> list[QueueRow]:
        """Describe the queues of all groups, in the partitions of the broker that leads partition 0."""
        view = await self._open()
        request = DescribeQueuesRequest([view.topic_id])
        response, _ = await self._cluster.call_leader(view.partitions[0], request, timeout=CALL_TIMEOUT_S)
        if not response.queues:  # a former leader responds like this, too, and opening finds the current one
            with suppress(PermissionDenied):
                await self.context.open_in(view.partitions[:1])
            response, _ = await self._cluster.call_leader(view.partitions[0], request, timeout=CALL_TIMEOUT_S)
        return response.queues

    async def _check_group(self, *, refresh: bool = False) -> None:
        """Raise ConfigError if the program has named no group, and only other groups have had workers.

        A successful check stays valid for a while, unless ``refresh`` is set.
        """
        # Infinity means that the check can never fail: the program has named its group, or the default group
        # has stored settings.
        if self._group_check_valid_until == math.inf:
            return

        default = self.context.config.group
        async with self._checking_group:
            if refresh or _now() >= self._group_check_valid_until:
                self._group_check_valid_until = -math.inf
                queues = await self._describe_queues()
                check_default_group(self.context.topic, default, queues)
                is_final = any(row.group_id == default and row.settings for row in queues)
                self._group_check_valid_until = math.inf if is_final else _now() + LIFE_CACHE_S

    async def _open_missing(self, partitions: Iterable[PartitionView]) -> bool:
        """Open the queue in partitions that lack it. Return False if the user may not do that."""
        # A placeholder disappears when another group's workers arrive, and must then not be recreated.
        await self._check_group(refresh=True)
        try:
            await self.context.open_in(partitions, is_required=True)
        except PermissionDenied:
            return False
        return True

    def _keeps_results(self, queue: QueueRow) -> bool:
        return (queue.settings or self.context.settings).results == "keep"

    async def check_priority(self, priority: int) -> None:
        """Raise ConfigError unless the stored settings let workers obey a task's priority."""
        # A successful check stays valid for a few seconds.
        if _now() < self._priority_check_valid_until:
            return

        context = self.context
        rows = await self._describe_queues()
        orders_by_group = {row.group_id: row.settings.order for row in rows if row.settings is not None}

        if context.config.group in orders_by_group:
            orders = {orders_by_group[context.config.group]}
        elif context.is_group_named:
            # The named group has stored no settings yet, so the check fails.
            orders = set()
        else:
            # The caller has named no group. Every group gets the task, so it may be meant for any of them.
            orders = set(orders_by_group.values())

        if "priority" not in orders:
            raise ConfigError(
                f"priority={priority} would be ignored, because the queue has "
                f"order={min(orders, default=context.config.order)!r}",
                hint='start a worker with order="priority" first, or pass that here if none has run yet',
            )
        self._priority_check_valid_until = _now() + _PRIORITIES_CACHE_S

    async def size(self) -> int:
        """Return the number of unfinished tasks."""
        count = partial(self._count, await self._open())
        deadline = asyncio.get_running_loop().time() + CALL_TIMEOUT_S
        return await retry(count, random=self._cluster.runtime.random, deadline=deadline)

    async def _count(self, view: TopicView) -> int:
        """Count the unfinished tasks by querying the leaders of all partitions.

        Raises:
            Busy: a leader changed during the count.
            RequestTimeout: a partition has no leader.
        """
        await self._check_group()
        request = DescribeQueuesRequest([view.topic_id], [self.context.config.group])
        # One request covers all partitions of a leader. A partition whose leader is unknown gets its own.
        by_leader = {self._cluster.route(partition) or partition: partition for partition in view.partitions}
        responses = await asyncio.gather(
            *(self._cluster.call_leader(each, request, timeout=CALL_TIMEOUT_S) for each in by_leader.values())
        )

        rows = {row.partition: row for response, _ in responses for row in response.queues}
        # A partition has no row if the queue does not exist there yet, or if its leader has just changed.
        # Open the queue there, and raise Busy, so that the count is repeated. If this user may not open it,
        # return the count of the other partitions.
        missing = [partition for partition in view.partitions if partition.index not in rows]
        if missing and await self._open_missing(missing):  # otherwise the workers will open it there
            raise Busy(
                f"cannot count the tasks of queue {self.context.topic!r} yet, because some "
                "partitions are new or have just changed leader: try again"
            )
        return sum(row.waiting + row.running + row.delayed for row in rows.values())

    # -- single tasks ----------------------------------------------------------------------------------------

    @inherits_deadline
    async def find(self, task_id: str, *, is_for_result: bool = False) -> TaskId:
        """Resolve a task id, generated or caller-supplied, to the task's partition and offset.

        With private ids, the user must be allowed to read the task's record, which holds its token. That is
        not necessary if the caller reveals only the task's result, because the result has the token too.

        Raises:
            ConfigError: the string is not a valid task id.
            UnknownTask: the id is unknown, or belongs to another topic.
        """
        view = await self._open()
        if is_valid_custom_id(task_id):
            custom = await find_by_custom_id(self._cluster, view, task_id)
            if custom is not None:
                return custom

        task = TaskId.parse(task_id)
        # The cached metadata may lack a partition that was added recently.
        if task.partition >= len(view.partitions):
            await self._cluster.metadata([view.name], timeout=CALL_TIMEOUT_S)
        if task.partition >= len(view.partitions):
            raise NoSuchId(f"task {task_id!r} does not exist in topic {view.name!r}, or its id has expired")

        is_private = self.context.config.private_ids or bool(task.token)
        await self.context.ids.check(task, needs_permission=is_private and not is_for_result)
        return task

    async def _query_leader(self, task: TaskId) -> TaskReport:
        """Ask the leader for a task's state. If the queue is missing, wait a while for it to appear."""
        deadline = _now() + CALL_TIMEOUT_S
        while _now() < deadline:
            view = await self._open()
            await self._check_group()
            asked_at = _now()
            report = await self._state_queries.ask(view, task)
            if report is not None:
                # Cache the description of the queue in this partition, with the time until which it is
                # trusted.
                self._cached_queue_rows[task.partition] = report.queue, asked_at + LIFE_CACHE_S
                return report
            await asyncio.sleep(_MISSING_QUEUE_POLL_S)
            # The queue may be missing because it was a placeholder, and another group's workers have arrived.
            if not self.context.is_group_established:
                await self._open_missing([view.partitions[task.partition]])
        raise unknown_task(task, self.context.topic)

    async def _state_of(self, task: TaskId) -> tuple[TaskRow, QueueScope]:
        row, queue = await self._query_leader(task)
        if row.state != FINISHED and not self._keeps_results(queue):
            raise self._no_results_error()
        return row, _scope_of(queue)

    def _no_results_error(self) -> ConfigError:
        return ConfigError(
            f'cannot return the result of a task, because queue {self.context.topic!r} has results="none"',
            hint="use queue.status() instead",
        )

    def _reader(self) -> Results:
        if self._results is None:
            self._results = Results(self._cluster, self.context.results, self._state_of)
        return self._results

    async def _outcome_of(self, task: TaskId, report: TaskReport) -> Result:
        """Return the outcome of a finished task, without creating the result topic."""
        row, queue = report
        if queue.settings is None and not self.context.keeps_results:
            row = replace(row, is_recorded=False)
        result = None
        if await self.context.results.exists():
            result = await self._reader().get(task, _scope_of(queue), ended=row)
        return result or outcome_without_result(row)

    async def result(self, task_id: str, timeout: float | None = None) -> bytes | None:
        """Wait for a task to end, and return its serialised result. See :meth:`raftlog.Queue.result`."""
        seconds = check_timeout(timeout)
        deadline = math.inf if seconds is None else _now() + seconds
        lookup_s = None if seconds is None else max(seconds, MIN_LOOKUP_TIMEOUT_S)

        try:
            async with asyncio.timeout(lookup_s):
                # Disable the requests' own timeouts, so that only the caller's ``timeout`` ends the wait
                # during an outage.
                with no_deadline():
                    task = await self.find(task_id, is_for_result=True)
                    # If the task's dead letter was retried, its outcome names the new task, its *successor*.
                    # Wait for that instead.
                    while (outcome := await self._wait_for_outcome(task, deadline)).successor is not None:
                        task = await self.find(outcome.successor, is_for_result=True)
                    with errors_for_cluster(self._cluster.name):
                        return outcome.get()
        except TimeoutError as error:
            if isinstance(error, RaftlogError):
                raise
            raise RequestTimeout(
                f"task {task_id!r} has not ended within {timeout} s", indeterminate=False
            ) from None

    # Results are read by background tasks that many callers share, and those tasks time out during an outage.
    # If the caller has no deadline, this decorator calls the method again after such a timeout.
    async def _wait_for_outcome(self, task: TaskId, deadline: float) -> Result:
        """Wait for a task's outcome, and meanwhile log why the task keeps failing, if it does."""
        watchers: list[asyncio.Task[None]] = []
        # Most results arrive before the timer, and so cost no asyncio task.
        timer = asyncio.get_running_loop().call_later(
            _FIRST_FAILURE_CHECK_S, lambda: watchers.append(self._cluster.spawn(self._log_failures(task)))
        )
        try:
            return await self._outcome(task, deadline)
        finally:
            timer.cancel()
            for watcher in watchers:
                watcher.cancel()

    async def _log_failures(self, task: TaskId) -> None:
        """Ask at growing intervals whether a task has failed, and log each new error."""
        interval_s = _FIRST_FAILURE_CHECK_S
        logged_error = None
        while True:
            with suppress(RaftlogError):  # The wait for the result reports such errors.
                failure = (await self._query_leader(task)).task.failure
                if failure is not None and failure.skip_argument and failure.error != logged_error:
                    logged_error = failure.error
                    log.warning(
                        "waiting for task %s of queue %s, which has failed and is retried. If it is bad, "
                        "pass %s to its workers. The error: %s",
                        task._replace(token=""),
                        self.context.topic,
                        visible(failure.skip_argument),
                        visible(failure.error),
                    )
            interval_s = min(2 * interval_s, _FAILURE_CHECK_MAX_S)
            await asyncio.sleep(interval_s)

    @inherits_deadline
    async def _outcome(self, task: TaskId, deadline: float) -> Result:
        while True:
            queue, trusted_until = self._cached_queue_rows.get(task.partition, (None, -math.inf))
            if queue is None or _now() >= trusted_until or not self._keeps_results(queue):
                report = await self._query_leader(task)
                queue = report.queue
                if not self._keeps_results(queue):
                    # The task may have ended while the queue still kept results.
                    result = await self._outcome_of(task, report) if report.task.state == FINISHED else None
                    if result is None or result.state == UNKNOWN:
                        raise self._no_results_error()
                    return result
            result = await self._reader().get(task, _scope_of(queue), deadline=deadline)
            if result is not None:
                return result

    async def inspect(self, task_id: str) -> TaskStatus:
        """Return a task's state, progress or outcome. See :meth:`raftlog.Queue.inspect`."""
        _, status = await self.follow(task_id)
        return status

    async def follow(self, task_id: str) -> tuple[str, TaskStatus]:
        """Return the id and status of a task. If its dead letter was retried, return those of the newest
        retry, its *successor*.
        """
        task = await self.find(task_id)
        report = await self._query_leader(task)
        row = report.task
        if row.state != FINISHED:
            progress, note = row.progress or (None, "")
            status = TaskStatus(
                row.state, failed=row.failed, due_in=row.due_in_ms / 1000, progress=progress, note=note
            )
        elif (result := await self._outcome_of(task, report)).successor is not None:
            return await self.follow(result.successor)
        elif result.state in (EXPIRED, UNKNOWN):
            # The task has finished, but its result was deleted by retention, or cannot be found.
            status = TaskStatus(FINISHED)
        else:
            status = TaskStatus(result.state.decode(errors="replace"), note=result.reason)
        return task_id, status

    async def prepare_link(self, original: TaskId) -> Callable[[str], Output] | None:
        """Return a function that builds the link from a failed task to its successor (see ``successors``).
        Return None if the task does not count as failed, or if the queue keeps no results.
        """
        view = await self._open()
        if original.partition >= len(view.partitions):  # The topic was recreated with fewer partitions.
            return None
        await self.context.ids.load([original.partition])
        task = await self.find(str(self.context.ids.issue(original)))
        row, queue = report = await self._query_leader(task)
        results = self.context.results
        if row.state != FINISHED or not (self._keeps_results(queue) and await results.exists()):
            return None
        if (await self._outcome_of(task, report)).state not in (FAILED, EXPIRED):
            return None

        def link_to(new_id: str) -> Output:
            reason = f"it was retried as task {new_id}"
            return results.output(task, _scope_of(queue), FAILED, value=new_id.encode(), reason=reason)

        return link_to

    async def describe(self, task_id: str) -> TaskDescription:
        """Return a task's state and its number of failed attempts."""
        row, _ = await self._query_leader(await self.find(task_id))
        return TaskDescription(row.state, row.failed)

    async def cancel(self, task_id: str) -> bool:
        """Cancel a task, regardless of which worker holds it. Return False if it had already finished."""
        context = self.context
        task = await self.find(task_id)
        view = await self._open()
        row, queue = await self._query_leader(task)
        if row.state == FINISHED:
            # If the task's dead letter was retried, cancel the task that has taken its place.
            current = task_id
            with suppress(PermissionDenied):  # cancelling needs no permission to read results
                current, _ = await self.follow(task_id)
            return current != task_id and await self.cancel(current)

        # Cancelling finishes the task in a transaction, which also writes the result "cancelled" if the queue
        # keeps results.
        outputs = []
        if self._keeps_results(queue):
            await context.results.create()
            outputs.append(context.results.output(task, _scope_of(queue), CANCELLED, None))
        if view is not await self._open():  # The topic was deleted and recreated meanwhile.
            raise unknown_task(task, context.topic)

        return await self._finish_as_cancelled(task, view, queue.group_id, outputs)

    async def _finish_as_cancelled(
        self, task: TaskId, view: TopicView, group: str, outputs: Sequence[Output]
    ) -> bool:
        """Finish a task and write ``outputs`` in one transaction. Return False if it had finished."""
        context = self.context
        if self._cancel_finisher is None:
            name = transactional_id_of(group, f"cancel-{self._cluster.runtime.random.randbytes(12).hex()}")
            owner = TaskOwner(context.topic, view.topic_id, group, NO_WORKER)
            self._cancel_finisher = TransactionalFinisher(self._cluster, owner, name, context.dead_letters)

        # The finisher calls this if the result is rejected. Only a deleted result topic can be repaired.
        async def fix_rejected(error: RaftlogError) -> Sequence[Output]:
            if isinstance(error, UnknownTopic):
                return await context.recreate_topics(outputs)
            raise error

        ended: asyncio.Future[RaftlogError | None] = asyncio.get_running_loop().create_future()
        tasks = {task.partition: Runs.of((task.offset,))}
        self._cancel_finisher.add(
            TaskCompletion(
                tasks=tasks,
                # No worker holds the task here, and the term -1 skips the leader's check of its Raft term.
                newest_term={task.partition: -1},
                outputs=outputs,
                fix_rejected=fix_rejected,
                on_ended=partial(resolve, ended),
            )
        )
        error = await ended
        if error is None:
            return True
        if isinstance(error, TaskLost):
            return False
        raise error

    async def close(self) -> None:
        """Stop reading results and cancelling tasks."""
        if self._cancel_finisher is not None:
            await self._cancel_finisher.stop()
        if self._results is not None:
            await self._results.close()


def _now() -> float:
    return asyncio.get_running_loop().time()


def _scope_of(queue: QueueRow) -> QueueScope:
    return QueueScope.of(queue.group_id, queue.life)

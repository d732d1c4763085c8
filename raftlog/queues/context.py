"""The state that all parts of one queue handle share: its settings, its topics, and whether it is open."""

import asyncio
import logging
import os
import weakref
from collections.abc import Callable, Container, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from msgspec.structs import replace

from raftlog.client.admin.methods import CALL_TIMEOUT_S, ELECTION_WAIT_S
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import PartitionView, TopicView
from raftlog.client.work.dead_letters import DeadLetterTopics, dead_letter_topic_for, plain_dead_letter
from raftlog.client.work.work import Output
from raftlog.config import QueueConfig
from raftlog.errors import Closed, ConfigError, InvalidTopic, PermissionDenied, UnknownTopic
from raftlog.model.queue_settings import PROVISIONAL_REVISION, STORED_NAMES, StoredSettings
from raftlog.net.network import ignore_exception
from raftlog.net.rpc_queues import OPEN, AlterQueueRequest, AlterQueueResponse, DescribeQueuesRequest
from raftlog.queues.failures import WorkerFailures
from raftlog.queues.results import ResultTopic
from raftlog.queues.task_ids import TaskIds
from raftlog.record.types import Record

log = logging.getLogger("raftlog.client")


class _QueueDeadLetterTopics(DeadLetterTopics):
    """Creates and resizes a queue's dead-letter topics, but resizes none that is in ``adopted``.

    The user who named such a topic may lack the permission to change its settings.
    """

    def __init__(self, cluster: ClusterClient, source: str, adopted: Container[str]) -> None:
        super().__init__(cluster, (source,))
        self._adopted = adopted

    async def _raise_size_limit(self, letter: Output) -> bool:
        return letter.topic not in self._adopted and await super()._raise_size_limit(letter)


@dataclass(slots=True)
class TaskCounts:
    """What has become of the tasks of one queue handle. A deployment reports these counters."""

    done: int = 0
    failed_attempts: int = 0
    dead_letters: int = 0
    last_error: str | None = None

    def note_failure(self, error: str) -> None:
        """Count a failed attempt."""
        self.failed_attempts += 1
        self.last_error = error


class QueueContext:
    """Opens a queue on the brokers, and opens it again when its topic gains partitions or is recreated.

    Args:
        cluster: the cluster client.
        topic: the name of the topic that holds the tasks.
        config: the settings that the program has passed.
        call_soon: schedules a callback on the event loop, and may be called from any thread.
    """

    ids: TaskIds
    results: ResultTopic
    dead_letters: DeadLetterTopics

    def __init__(
        self, cluster: ClusterClient, topic: str, config: QueueConfig, call_soon: Callable[..., object]
    ) -> None:
        self.cluster: Final = cluster
        self.topic: Final = topic
        self.config = config
        """The program's settings. In a worker, the stored settings take their place whenever those change."""
        self.settings = StoredSettings.of(config)
        """The part of ``config`` that is stored with the queue, and its revision."""
        # ``is_group_named`` says whether the program has chosen its group, and never changes.
        # ``is_group_established`` also becomes true once the default group is known to be in use.
        self.is_group_named: Final = "group" in config.model_fields_set
        self.is_group_established = self.is_group_named
        """False while it is unknown whether the default group will have workers. The queue is then opened
        only as a *placeholder*, which disappears when the workers of another group arrive.
        """

        self.is_order_named: Final = "order" in config.model_fields_set
        self._must_offer_order = self.is_order_named
        self._program_config: Final = config
        self._has_explicit_settings: Final = not config.model_fields_set.isdisjoint(STORED_NAMES)
        self._adopted_topics: Final[set[str]] = set()
        """The dead-letter topics that this worker has used only because another program named them."""
        self._settings_found_at_open: StoredSettings | None = None
        """The settings that were stored when the queue was opened, until they were compared with ours."""

        self.call_soon: Final = call_soon
        self.build_dead_letter: Callable[[Record, str, str, BaseException, int], Output] = plain_dead_letter
        """Builds the dead letter of a task. ``log.process`` replaces it, because its dead letters differ."""
        self.counts: Final = TaskCounts()
        self.failures: Final = WorkerFailures(cluster, topic, lambda: self.config)

        self.is_closed = False
        self.is_inherited = False
        """True in a forked child process, where the queue still belongs to the parent."""
        self._open_task: asyncio.Task[TopicView] | None = None
        self._view: TopicView | None = None
        self._offline: frozenset[PartitionView] = frozenset()
        """The partitions that were left out when the queue was opened. See :meth:`_find_offline`."""
        self._opened_partitions = 0
        """The number of partitions in which the queue has been opened."""
        _contexts.add(self)

    def now_ms(self) -> int:
        """Return the wall-clock time in milliseconds since the epoch."""
        return self.cluster.runtime.wall_ms()

    @property
    def keeps_results(self) -> bool:
        """Whether this process writes results, if it is a worker."""
        return self.settings.results == "keep"

    def time_limit_ms(self) -> int:
        """Return the time limit of a task in milliseconds, or 0 if there is none."""
        limit = self.settings.time_limit
        return 0 if limit is None else max(int(limit * 1000), 1)

    # -- opening ---------------------------------------------------------------------------------------------

    async def open(self) -> TopicView:
        """Look up the topic, and make sure that the queue exists in all of its partitions. Do not wait for
        offline partitions if it has existed before.

        Raises:
            UnknownTopic, InvalidTopic, ConnectionLost, RequestTimeout.
        """
        if self.is_closed:
            raise Closed("the queue is closed")
        if self._open_task is None or (self._open_task.done() and not self.is_open):
            self._open_task = asyncio.get_running_loop().create_task(self._open())
            self._open_task.add_done_callback(ignore_exception)

        opening = self._open_task
        if not opening.done():
            # Unlike a plain await, this does not cancel the shared task if this caller times out.
            await asyncio.wait([opening])
        # The queue was closed during the wait. Raise, because anything that the caller started now would
        # never be cleaned up.
        if self.is_closed:
            raise Closed("the queue is closed")
        return opening.result()

    @property
    def is_open(self) -> bool:
        """Whether the queue is open in all current partitions and its topic has not been deleted. Safe to
        read from any thread.
        """
        view = self._view
        return (
            view is not None
            and len(view.partitions) == self._opened_partitions
            and not view.partitions[0].deleted
        )

    @property
    def is_topic_replaced(self) -> bool:
        """Whether the topic in which the queue was opened has been deleted, and a new one has its name. Safe
        to read from any thread.
        """
        return self.cluster.cache.topics.get(self.topic, self._view) is not self._view

    async def _open(self) -> TopicView:
        """Look up the topic, and create the queue in the partitions in which this handle has not opened it
        yet.
        """
        view = await self.cluster.topic(self.topic, timeout=CALL_TIMEOUT_S)
        if view.internal:
            raise InvalidTopic(f"topic {self.topic!r} is internal and cannot be used as a task queue")

        # The view is a new object the first time, and after the topic was recreated.
        is_new_topic = view is not self._view
        partition_count = len(view.partitions)
        ids = TaskIds(self.cluster, view) if is_new_topic else self.ids
        try:
            self._offline = await self._find_offline(view)
            await self._load_ids(ids, self._without_offline(view.partitions))
            await self._open_partitions(view, first_unopened=0 if is_new_topic else self._opened_partitions)
        except PermissionDenied:
            pass  # This user may add tasks but may not create the queue. The workers will create it instead.
        except UnknownTopic:  # the metadata cache held a topic that has since been deleted
            return await self._open()

        if is_new_topic:
            self.ids = ids
            self.results = ResultTopic(self.cluster, view)
            self.dead_letters = _QueueDeadLetterTopics(self.cluster, self.topic, self._adopted_topics)
        self._view = view
        self._opened_partitions = partition_count
        return view

    async def _find_offline(self, view: TopicView) -> frozenset[PartitionView]:
        """Return the partitions that have no leader, if the queue can be opened without them.

        That is so once the queue has stored settings, because it has then been opened in all partitions.
        Workers bring newer settings to a partition that returns, and create the queue there if it is missing.
        """
        cluster = self.cluster
        with suppress(TimeoutError):
            async with asyncio.timeout(ELECTION_WAIT_S):
                await asyncio.gather(*map(cluster.seek_leader, view.partitions))
                return frozenset()

        offline = frozenset(partition for partition in view.partitions if cluster.route(partition) is None)
        online = next((partition for partition in view.partitions if partition not in offline), None)
        if online is not None:
            request = DescribeQueuesRequest([view.topic_id], [self.config.group])
            with suppress(PermissionDenied):
                response, _ = await cluster.call_leader(online, request, timeout=CALL_TIMEOUT_S)
                if any(row.settings is not None and not row.is_placeholder for row in response.queues):
                    return offline
        return frozenset()

    def _without_offline(self, partitions: Sequence[PartitionView]) -> list[PartitionView]:
        return [each for each in partitions if each not in self._offline or self.cluster.route(each)]

    async def _load_ids(self, ids: TaskIds, partitions: Sequence[PartitionView]) -> None:
        await ids.load(partition.index for partition in partitions)

    async def _open_partitions(self, view: TopicView, *, first_unopened: int) -> None:
        """Create the queue in the topic's partitions from ``first_unopened`` on."""
        responses = []
        unopened = self._without_offline(view.partitions[first_unopened:])
        if not self.is_group_established:
            # The program has named no group, so its queue may be only a *placeholder*, which disappears
            # when the workers of another group arrive. Partition 0 tells whether the default group is
            # established. If it is, it needs a permanent queue in every partition, even where another
            # group has arrived first.
            first = self._without_offline(view.partitions)[0]
            responses = await self.open_in([first])
            self.is_group_established |= not responses[0].is_placeholder
            unopened = [partition for partition in unopened if partition is not first]
        self._note_opened(responses + await self.open_in(unopened))

    async def open_in(self, partitions: Iterable[PartitionView], **fields: Any) -> list[AlterQueueResponse]:
        """Open the queue in these partitions. The ``fields`` are added to each request."""
        group = self.config.group
        fields["is_placeholder"] = not self.is_group_established
        requests = [
            self.cluster.call_leader(
                view,
                AlterQueueRequest(view.topic_id, view.index, group, OPEN, **fields),
                timeout=CALL_TIMEOUT_S,
            )
            for view in partitions
        ]
        return [response for response, _ in await asyncio.gather(*requests)]

    def _note_opened(self, responses: Sequence[AlterQueueResponse]) -> None:
        if responses and responses[0].settings is not None:
            self._settings_found_at_open = responses[0].settings
            self.is_group_established = True
        if not all(response.keeps for response in responses):
            log.warning(
                "retention can delete unfinished tasks of queue %s of topic %s, because this user may "
                "only read the topic: to protect them, call queue.create() as a user who may both read "
                "and write it, and may read the group",
                self.config.group,
                self.topic,
            )

    async def create(self) -> None:
        """Create the queue, its settings, and its result and dead-letter topics, unless they exist."""
        self.is_group_established = True
        responses = await self._store(await self.open(), replaces=False)
        self._note_opened(responses)
        settings = responses[0].settings or self.settings
        self.warn_of_unused_settings()
        if settings.results == "keep":
            await self.results.create()
        await self.dead_letters.create(settings.dead_letters or dead_letter_topic_for(self.topic))

    async def recreate_topics(self, outputs: Sequence[Output]) -> Sequence[Output]:
        """Recreate the topics to which these records (results or dead letters) go, because one of the topics
        was deleted.
        """
        self.results.forget()
        self.dead_letters.forget()
        for topic in {output.topic for output in outputs} - {self.results.name, None}:
            await self.dead_letters.create(str(topic))
        if any(output.topic == self.results.name for output in outputs):
            await self.results.create()
        return outputs

    # -- settings --------------------------------------------------------------------------------------------

    def _own_settings(self, *, replaces: bool) -> StoredSettings:
        """Return the program's settings, either to replace the stored ones or to apply if there are none."""
        return replace(
            StoredSettings.of(self._program_config), revision=0 if replaces else PROVISIONAL_REVISION
        )

    async def _store(self, view: TopicView, *, replaces: bool) -> list[AlterQueueResponse]:
        """Open the queue with the program's settings, and return the response of each partition."""
        # Partition 0 goes first and assigns the revision, so that workers which start at the same time agree.
        # While it is offline, the next partition takes its place.
        first, *others = self._without_offline(view.partitions)
        own = self._own_settings(replaces=replaces)
        given = self._program_config.model_fields_set
        kept = [name for name in STORED_NAMES if name not in given] if replaces else []
        # The broker keeps the other settings in the same step as it stores these, because another worker may
        # be storing its own right now.
        responses = await self.open_in([first], settings=own, replaces=replaces, kept_settings=kept)
        return responses + await self.open_in(others, settings=responses[0].settings)

    async def open_as_worker(self) -> None:
        """Open the queue, store the settings that the program has passed, and adopt the other stored ones.

        Raises:
            PermissionDenied: the user may not take the queue's tasks, or may not make this change.
            RaftlogError: as in :meth:`open`.
        """
        view = await self.open()
        try:
            response, *_ = await self._store(view, replaces=self._has_explicit_settings)
        except UnknownTopic:  # the metadata cache held a topic that has since been deleted
            await self.open_as_worker()
            return
        self._settings_found_at_open = None
        self._must_offer_order = False
        self._use(response.settings or self._own_settings(replaces=self._has_explicit_settings))
        if response.replaced is not None:
            changes = self.settings.changes_from(response.replaced)
            log.warning("this worker has changed the settings of %s: %s", self._name, changes)

    def adopt(self, settings: StoredSettings) -> None:
        """Continue with the settings that another worker has stored, unless ours are newer."""
        if settings.is_newer_than(self.settings):
            if changes := settings.changes_from(self.settings):
                log.warning("another worker has changed the settings of %s: %s", self._name, changes)
            self._use(settings)

    def _use(self, settings: StoredSettings) -> None:
        self.config = self._program_config.model_copy(update=settings.values())
        self.settings = settings
        named = settings.dead_letters
        if named is not None and named not in (
            self._program_config.dead_letters,
            dead_letter_topic_for(self.topic),
        ):
            self._adopted_topics.add(named)

    async def prepare_for_put(self) -> None:
        """Make sure that the workers keep the ``order`` on which the program relies, or raise ConfigError."""
        view = await self.open()
        if self._must_offer_order and self._settings_found_at_open is None:
            # No worker has started yet, and the first one would otherwise store the default order.
            with suppress(PermissionDenied):
                self._note_opened(await self._store(view, replaces=False))
        self._must_offer_order = False

        stored = self._settings_found_at_open
        order = self._program_config.order
        if stored is not None and self.is_order_named and stored.order != order:
            raise ConfigError(
                f"cannot put tasks with order={order!r}, because {self._name} has stored "
                f"order={stored.order!r}",
                hint=f"start a worker with order={order!r} first, which changes the queue, and then open the "
                "queue here again; or leave order out",
            )
        self.warn_of_unused_settings()

    def warn_of_unused_settings(self) -> None:
        """Warn, once, if the program has passed settings that differ from the stored ones."""
        stored_settings, self._settings_found_at_open = self._settings_found_at_open, None
        if stored_settings is None:
            return

        for name, stored in stored_settings.values().items():
            if (
                name in self._program_config.model_fields_set
                and getattr(self._program_config, name) != stored
            ):
                log.warning(
                    "%s=%r has no effect until this process takes tasks, because %s has stored %s=%r",
                    name,
                    getattr(self._program_config, name),
                    self._name,
                    name,
                    stored,
                )

    @property
    def _name(self) -> str:
        return f"queue {self.config.group} of topic {self.topic}"

    def close(self) -> None:
        """Mark the queue as closed, and stop opening it."""
        self.is_closed = True
        if self._open_task is not None:
            self._open_task.cancel()


class InspectionContext(QueueContext):
    """A queue that is opened only to inspect its tasks.

    Opening it neither creates the queue on the brokers nor protects any task from retention.
    """

    def __init__(self, cluster: ClusterClient, topic: str, group: str) -> None:
        super().__init__(cluster, topic, QueueConfig(group=group), asyncio.get_running_loop().call_soon)

    async def open_in(self, partitions: Iterable[PartitionView], **fields: Any) -> list[AlterQueueResponse]:
        """Do nothing, because creating the queue is left to the workers."""
        return []

    async def _find_offline(self, view: TopicView) -> frozenset[PartitionView]:
        return frozenset()

    async def _load_ids(self, ids: TaskIds, partitions: Sequence[PartitionView]) -> None:
        """Do nothing, so that inspecting one task does not need the leaders of all partitions."""


_contexts: weakref.WeakSet[QueueContext] = weakref.WeakSet()


def _after_fork_in_child() -> None:
    for context in _contexts:
        context.is_inherited = True


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork_in_child)

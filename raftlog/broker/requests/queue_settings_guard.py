"""Decides whether a user may change the settings that are stored with a task queue.

All workers of a queue adopt its stored settings, and write dead letters and results with their own
permissions. A user who makes the workers write to another topic must therefore be allowed to write there, and
to create that topic if it does not exist. Repeating or keeping the stored topics needs no such permission.

Workers also carry settings from one broker to the next, and a broker whose copy is missing or outdated cannot
tell that from a change. Only the leader of partition 0 can, because every change goes there first. The other
brokers therefore fetch the settings from that leader, instead of believing a user who lacks the permissions.
"""

import logging
from typing import Final, Protocol

from raftlog.broker.queues.task_queues import TaskQueues
from raftlog.broker.replication.leader_router import LeaderRouter, is_retriable
from raftlog.broker.requests.queue_permissions import QueueRights
from raftlog.errors import PermissionDenied, RaftlogError
from raftlog.model.queue_settings import PROVISIONAL_REVISION, StoredSettings
from raftlog.model.task_records import DEAD_LETTER_SUFFIX, RESULTS_SUFFIX
from raftlog.net.rpc_queues import OPEN, AlterQueueRequest
from raftlog.state.image import Topic
from raftlog.state.metadata import MetadataState
from raftlog.util.names import name_with_suffix

logger = logging.getLogger("raftlog.broker")

_FETCH_TIMEOUT_S: Final = 5.0


class GuardHost(Protocol):
    """The parts of the broker that the guard uses."""

    @property
    def image(self) -> MetadataState: ...
    @property
    def queues(self) -> TaskQueues: ...
    @property
    def router(self) -> LeaderRouter: ...


class SettingsGuard:
    """Checks the queue settings in users' requests, before this broker stores them."""

    def __init__(self, host: GuardHost) -> None:
        self._host = host
        self._refreshing: set[tuple[bytes, str]] = set()
        """The (topic id, group) of each queue for which :meth:`refresh` is in progress."""

    def admits(
        self, topic: Topic, group: str, settings: StoredSettings, rights: QueueRights, *, replaces: bool
    ) -> bool:
        """Return whether this broker may accept these settings from this user.

        A user needs permissions for each new topic to which the settings make workers write. False means that
        the user lacks them, but may only be repeating settings that are stored on another broker. The caller
        then serves the request without storing them, and calls :meth:`fetch` or :meth:`refresh`.

        Raises:
            PermissionDenied: the settings are a change that the user may not make.
        """
        queue = self._host.queues.queue(topic.topic_id, group)
        if rights.is_unrestricted or not queue.would_store(settings, replaces=replaces):
            return True

        existing = self._host.image.topics
        outputs = _output_topics(topic.name, settings)
        if 0 not in self._host.queues.led(topic.topic_id):
            # Only the leader of partition 0 can tell which topics are new, so check all of them.
            return all(rights.may_name(name, exists=name in existing) for name in outputs)

        current_outputs = _output_topics(topic.name, queue.settings)
        try:
            for name in outputs:
                if name not in current_outputs:
                    rights.check_may_name(name, exists=name in existing)
        except PermissionDenied as error:
            # Settings get a revision above PROVISIONAL_REVISION only when a broker stores them, so this
            # worker has merely adopted them from another broker. It must keep working until a worker with the
            # permissions has brought them here.
            if settings.revision > PROVISIONAL_REVISION:
                return False
            raise PermissionDenied(
                f"cannot change the settings of queue {group!r} of topic {topic.name!r}, because its workers "
                f"would then write to another topic: {error.message}",
                **error.details,
            ) from error
        return True

    async def fetch(self, topic: Topic, group: str, rights: QueueRights) -> None:
        """Adopt the settings that the queue has in partition 0.

        Raises:
            RaftlogError: partition 0 has no leader, or has no room for the queue.
        """
        if 0 in self._host.queues.led(topic.topic_id):
            return
        # The client has already opened the queue in partition 0, so this request normally changes nothing.
        request = AlterQueueRequest(
            topic.topic_id, 0, group, OPEN, keeps=rights.may_keep(topic.name), spares_reserved_slots=True
        )
        response = await self._host.router.send_to_leader(
            (topic.topic_id, 0), request, retry_for_s=_FETCH_TIMEOUT_S, should_retry=is_retriable
        )
        if response.settings is not None:
            self._host.queues.queue(topic.topic_id, group).configure(response.settings, replaces=False)

    async def refresh(self, topic: Topic, group: str, rights: QueueRights) -> None:
        """Call :meth:`fetch` for a worker that does not wait for it, unless that is already in progress."""
        key = topic.topic_id, group
        if key in self._refreshing:
            return
        self._refreshing.add(key)
        try:
            await self.fetch(topic, group, rights)
        except RaftlogError as error:  # the worker's next request causes another attempt
            logger.info("cannot fetch the settings of queue %s of topic %s: %s", group, topic.name, error)
        finally:
            self._refreshing.discard(key)


def _output_topics(topic: str, settings: StoredSettings | None) -> list[str]:
    """Return the topics to which workers with these settings write. None stands for the default settings."""
    named = None if settings is None else settings.dead_letters
    outputs = [named or name_with_suffix(topic, DEAD_LETTER_SUFFIX)]
    if settings is None or settings.results == "keep":
        outputs.append(name_with_suffix(topic, RESULTS_SUFFIX))
    return outputs

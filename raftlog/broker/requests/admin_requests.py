"""Handles requests that change topics and brokers.

New partitions are added to a topic immediately. A new replication factor or a broker's draining flag is only
stored in the metadata, and the controller then moves the replicas.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from raftlog.broker.broker import Broker
from raftlog.broker.metadata.internal_topics import COORDINATOR_TOPICS, check_reserved
from raftlog.broker.metadata.metadata_service import TOPIC_PARTITIONS_MAX
from raftlog.broker.metadata.topic_config import check_min_insync_replicas, plan_change
from raftlog.broker.partitions.skipped_tasks import store_skipped_tasks
from raftlog.broker.requests.consents import find_lasting_faults, plan_consents
from raftlog.broker.requests.metadata_changes import propose_changes
from raftlog.broker.requests.replies import fail_reply_on_error, respond
from raftlog.config import TopicConfig
from raftlog.errors import ConfigError, InvalidReplicationFactor, RaftlogError, UnknownTopic
from raftlog.model.consents import KnownLoss
from raftlog.net import rpc_cluster
from raftlog.net.rpc_cluster import (
    OFFSET_END,
    UNCHANGED,
    AlterTopicRequest,
    AlterTopicResponse,
    ConfigureTopicRequest,
    ConfigureTopicResponse,
    DeleteRecordsRequest,
    DeleteRecordsResponse,
    DrainRequest,
    DrainResponse,
)
from raftlog.net.server import Reply
from raftlog.state.image import Topic
from raftlog.state.metadata import MetadataState
from raftlog.state.metadata_commands import AddPartitions, Command, SetDraining, SetReplication

_UNCLEAN_LEADER_ELECTION: Final = "unclean_leader_election"


class AdminRequests:
    """Handlers for the administrative requests in ``rpc_cluster`` that users send.

    Args:
        broker: The broker that serves the requests.
    """

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self.handlers: dict[type[Any], Callable[[Any, memoryview, Reply], None]] = {
            rpc_cluster.AlterTopicRequest: self._alter_topic,
            rpc_cluster.ConfigureTopicRequest: self._configure_topic,
            rpc_cluster.DeleteRecordsRequest: self._delete_records,
            rpc_cluster.DrainRequest: self._drain,
        }

    # -- users -----------------------------------------------------------------------------------------------

    def _alter_topic(self, request: AlterTopicRequest, payload: memoryview, reply: Reply) -> None:
        replica = self._broker.metadata.replica
        # A lower replication factor frees space, so only more partitions need a disk with room.
        staged = replica.check_leading() if request.partitions == UNCHANGED else replica.check_serving()
        decide = partial(self._alter, staged, request)
        check_reserved(request.name, internal=False)
        propose_changes(replica, decide, reply, partial(self._alter_response, request.name))

    def _alter(self, staged: MetadataState, request: AlterTopicRequest) -> list[Command]:
        topic = _topic_of(staged, request)
        commands: list[Command] = []
        if request.partitions != UNCHANGED:
            commands += self._add_partitions(staged, topic, request)
        if request.replication_factor not in (UNCHANGED, topic.replication):
            _check_factor(staged, request.replication_factor)
            if request.replication_factor:
                check_min_insync_replicas(
                    TopicConfig.model_validate(topic.config), request.replication_factor
                )
            commands.append(SetReplication(topic.topic_id, request.replication_factor))
        return [] if request.is_dry_run else commands

    def _alter_response(self, name: str) -> AlterTopicResponse:
        image = self._broker.metadata.image
        return AlterTopicResponse(image.applied_index, len(image.topic(name).partitions))

    def _add_partitions(
        self, staged: MetadataState, topic: Topic, request: AlterTopicRequest
    ) -> list[Command]:
        """Return the commands that grow the topic to the requested partition count, if it is not there
        yet.
        """
        current = len(topic.partitions)
        requested = request.partitions
        if requested == current:
            return []
        if not current < requested <= TOPIC_PARTITIONS_MAX:
            raise ConfigError(
                f"cannot change topic {topic.name!r} from {current} to {requested} partitions: the number "
                f"can grow up to {TOPIC_PARTITIONS_MAX}, but never shrink"
            )
        if not request.allow_key_reorder:
            raise ConfigError(
                f"going from {current} to {requested} partitions can reorder records with the same key, "
                f"because most keys of topic {topic.name!r} move to other partitions. Set "
                "allow_key_reorder=True (--allow-key-reorder) if that is acceptable, or if no record has "
                "a key"
            )

        # A topic's ``replication`` is 0 if it was chosen automatically. The new partitions then get as many
        # replicas as the existing ones.
        replication = topic.replication or max(len(partition.replicas) for partition in topic.partitions)
        if request.assignment:
            assignment = [list(brokers) for brokers in request.assignment]
        else:
            assignment = self._broker.metadata.place_replicas(staged, requested - current, replication)
        if len(assignment) != requested - current:
            raise ConfigError(
                f"the replica assignment lists {len(assignment)} new partitions, expected "
                f"{requested - current}"
            )
        return [AddPartitions(topic.topic_id, current, assignment)]

    def _configure_topic(self, request: ConfigureTopicRequest, payload: memoryview, reply: Reply) -> None:
        """Change a topic's settings.

        Enabling ``unclean_leader_election`` also accepts the loss of the ranges that have been unreadable for
        a long time, so the brokers are first asked for those ranges.
        """
        # A shorter retention frees space, so settings can be changed on a full disk.
        staged = self._broker.metadata.replica.check_leading()
        # An internal topic has no settings for users, except ``unclean_leader_election``
        # (``_UNCLEAN_LEADER_ELECTION``), with which they accept a loss.
        changes_only_unclean_election = (
            request.config.keys() == {_UNCLEAN_LEADER_ELECTION} and not request.replace
        )
        check_reserved(
            request.name, internal=changes_only_unclean_election and request.name in COORDINATOR_TOPICS
        )

        topic = staged.topics.get(request.name)
        # The setting may be spelled as in Python or as in Kafka. ``names_of`` gives the Python spelling.
        sets_unclean_election = any(
            value is not None and _UNCLEAN_LEADER_ELECTION in TopicConfig._names_of([name])
            for name, value in request.config.items()
        )
        if topic is None or not sets_unclean_election:
            # The request accepts no losses, so the list of consents is empty.
            self._change_settings(request, [], reply)
            return

        async def find_faults_and_change() -> None:
            with fail_reply_on_error(reply):
                self._change_settings(request, await find_lasting_faults(self._broker.router, topic), reply)

        self._broker.spawn(find_faults_and_change())

    def _change_settings(
        self, request: ConfigureTopicRequest, lasting: list[KnownLoss], reply: Reply
    ) -> None:
        """Change a topic's settings, and respond with the resulting settings.

        ``lasting`` lists the ranges of the topic that have long been unreadable. If
        ``unclean_leader_election`` is true after the change, the user's consent to losing these ranges is
        stored too.
        """
        replica = self._broker.metadata.replica
        staged = replica.check_leading()
        # ``decide`` fills in the topic's resulting settings, so that ``done`` can report them.
        config: dict[str, Any] = {}

        def decide() -> list[Command]:
            topic = _topic_of(staged, request)
            archive = self._broker.config.archive
            command = plan_change(staged, topic, request.config, request.replace, archive=archive)
            config.update(command.config)
            if request.is_dry_run:
                return []
            consents = plan_consents(
                staged, lasting if config.get(_UNCLEAN_LEADER_ELECTION) else [], self._broker.wall_ms()
            )
            return consents if config == topic.config else [command, *consents]

        def done() -> ConfigureTopicResponse:
            return ConfigureTopicResponse(self._broker.metadata.image.applied_index, config)

        propose_changes(replica, decide, reply, done)

    def _delete_records(self, request: DeleteRecordsRequest, payload: memoryview, reply: Reply) -> None:
        """Delete a partition's records below an offset. If queues have unfinished tasks among them, report
        those tasks as lost first.
        """
        replica = self._broker.replicas.partition(request.topic_id, request.partition)
        settings = replica.settings
        if settings.is_compacted and not settings.has_retention:
            raise ConfigError(
                f"cannot delete records by offset: topic {replica.log.spec.topic!r} keeps the newest "
                f"record of each key (cleanup_policy={settings.cleanup_policy!r}); delete keys by writing "
                "records without a value, or set cleanup_policy='compact,delete' first"
            )

        def done(start: Any, error: RaftlogError | None) -> None:
            respond(reply, None if error is not None else DeleteRecordsResponse(start), error)

        # OFFSET_END means "delete all records". Convert it to a fixed offset now, so that counting the lost
        # queue tasks and deleting the records use the same offset. If it were converted later, tasks that
        # arrive during the count would be deleted without being reported as lost.
        start = replica.committed_offset if request.offset == OFFSET_END else request.offset

        async def store_losses_and_delete() -> None:
            with fail_reply_on_error(reply):
                await store_skipped_tasks(replica.host, replica.check_leading().queues, start)
                replica.delete_records(start, done)

        # ``delete_records`` rejects an offset beyond the committed records, so report lost tasks only for an
        # offset within them.
        if replica.check_leading().queues and start <= replica.committed_offset:
            self._broker.spawn(store_losses_and_delete())
        else:
            replica.delete_records(start, done)

    def _drain(self, request: DrainRequest, payload: memoryview, reply: Reply) -> None:
        replica = self._broker.metadata.replica
        staged = replica.check_leading()

        def decide() -> list[Command]:
            for broker_id in request.brokers:
                if broker_id not in staged.brokers:
                    raise ConfigError(f"there is no broker {broker_id}")
            return [
                SetDraining(broker_id, request.draining)
                for broker_id in request.brokers
                if staged.brokers[broker_id].draining != request.draining
            ]

        def done() -> DrainResponse:
            return DrainResponse(self._broker.metadata.image.applied_index)

        propose_changes(replica, decide, reply, done)


def _topic_of(staged: MetadataState, request: AlterTopicRequest | ConfigureTopicRequest) -> Topic:
    topic = staged.topic(request.name)
    if request.topic_id not in (b"", topic.topic_id):
        raise UnknownTopic(f"topic {request.name!r} was deleted and created again, and was left unchanged")
    return topic


def _check_factor(staged: MetadataState, factor: int) -> None:
    if not 0 <= factor <= len(staged.brokers):
        raise InvalidReplicationFactor(
            f"the replication factor must be from 1 to {len(staged.brokers)} (the number of brokers), got "
            f"{factor}",
            replication_factor=factor,
            brokers=len(staged.brokers),
        )

"""The checks that the requests of a queue's workers and of its operators share."""

from functools import lru_cache
from typing import Final

from raftlog.broker.metadata.access import AccessControl
from raftlog.broker.requests.queue_permissions import QueueRights
from raftlog.config import QueueConfig
from raftlog.errors import ConfigError, InvalidTopic, UnknownReplica
from raftlog.model.queue_settings import StoredSettings
from raftlog.net.rpc_queues import NO_WORKER
from raftlog.net.server import Reply
from raftlog.state.image import Topic
from raftlog.state.metadata import MetadataState
from raftlog.util.names import ID_LENGTH_MAX, validate_topic_name

_WORKER_CHARS_MAX: Final = 100
_REVISION_MAX: Final = 2**62


def check_queue_and_worker(
    image: MetadataState, broker_id: int, topic_id: bytes, group: str, worker: str = NO_WORKER
) -> None:
    """Raise if the topic, group or worker id is invalid."""
    if not 0 < len(group) <= ID_LENGTH_MAX:
        raise ConfigError(
            f"the group name of a queue must have 1 to {ID_LENGTH_MAX} characters, got {len(group)}"
        )
    if len(worker) > _WORKER_CHARS_MAX:
        raise ConfigError(f"a worker id must have at most {_WORKER_CHARS_MAX} characters")
    topic = find_topic(image, broker_id, topic_id)
    if topic.internal:
        raise InvalidTopic(f"topic {topic.name!r} is internal and cannot be used as a queue")


def find_topic(image: MetadataState, broker_id: int, topic_id: bytes) -> Topic:
    topic = image.topic_by_id(topic_id)
    if topic is None:
        raise UnknownReplica(f"broker {broker_id} knows no topic with id {topic_id.hex()}")
    return topic


def queue_rights(access: AccessControl, reply: Reply) -> QueueRights:
    connection = reply.connection
    return QueueRights(access, None if connection is None else connection.client)


@lru_cache(maxsize=1_000)  # every request for tasks repeats its worker's settings
def check_settings(settings: StoredSettings) -> None:
    """Raise ConfigError or InvalidTopic unless other workers can adopt these settings."""
    QueueConfig(**settings.values())
    if settings.dead_letters is not None:
        validate_topic_name(settings.dead_letters)
    if not 0 <= settings.revision < _REVISION_MAX:
        raise ConfigError(
            f"the revision of a queue's settings must be from 0 to {_REVISION_MAX - 1}, got "
            f"{settings.revision}"
        )

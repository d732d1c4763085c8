"""Caches a Kafka connection's write permissions, because producers send to the same topics again and again.

The cached permissions depend on the applied metadata and on the client's login, so the cache is cleared
whenever either changes. Denials are not cached, so that each denial reaches the audit log. Leadership is not
cached either: the replica is looked up for each batch, and checks by itself that it is the leader.
"""

from raftlog.errors import PermissionDenied
from raftlog.kafka.partitions import find_topic_id
from raftlog.kafka.permissions import topic_denial
from raftlog.kafka.produce_request import ProduceTopic
from raftlog.kafka.session import Session
from raftlog.security.acls import Operation, Resource
from raftlog.security.users import Client


class WritePermits:
    """A cache of the topics and the transactional id that one connection's client may write to.

    Call :meth:`refresh` before using the cache, without yielding to the event loop in between.

    Attributes:
        topic_ids: maps a topic's name or id, as requests give it, to its id. It contains only topics that
            exist and accept writes, so a client cannot make it grow beyond the number of topics.
        transactional_id: the transactional id that the client was last allowed to use, or None.
    """

    __slots__ = ("_client", "_may_produce", "_metadata_index", "_session", "topic_ids", "transactional_id")

    def __init__(self, session: Session) -> None:
        self._session = session
        self._metadata_index = -1
        self._client: Client | None = None
        self._may_produce = False
        self.topic_ids: dict[str | bytes, bytes] = {}
        self.transactional_id: str | None = None

    def refresh(self) -> bool:
        """Clear the cached permissions if they may be stale. Return False if the client has to log in before
        it produces.
        """
        session = self._session
        index = session.metadata.replica.machine.applied_index
        if index != self._metadata_index or session.client is not self._client:
            self._may_produce = not session.must_log_in
            self._metadata_index = index
            self._client = session.client
            self.topic_ids.clear()
            self.transactional_id = None
        return self._may_produce

    def check_transactional_id(self, name: str) -> PermissionDenied | None:
        """Check that the client may use this transactional id. Return the error if it may not, or cache the
        permission and return None.
        """
        denial = self._session.refusal(Operation.WRITE, Resource.TRANSACTIONAL_ID, name)
        if denial is None:
            self.transactional_id = name
        return denial

    def check_topic(self, topic: ProduceTopic) -> PermissionDenied | None:
        """Check that the client may write to the topic. Return the error if it may not, or cache the
        permission and return None.

        Raises:
            UnknownTopic: the client is allowed, but the topic is not in this broker's metadata.
        """
        session = self._session
        denial = topic_denial(session, Operation.WRITE, topic)
        if denial is None:
            topic_id = find_topic_id(session, topic)
            if topic_id not in session.image.restores:
                self.topic_ids[topic.key] = topic_id
        return denial

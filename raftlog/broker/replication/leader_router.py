"""Routes a request to the leader of a log: a partition, a group or transaction coordinator, or the metadata.

The caller need not know where the leader is, nor handle short periods without one. If the leader is on this
broker, the request is passed, without being encoded, to the same handler that serves connections. Permissions
are not checked on either path: a caller that acts for a client must already have checked them.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, Final, TypeAlias, TypeVar

from raftlog.broker.replication.leader_table import LeaderTable
from raftlog.broker.replication.peers import Peers
from raftlog.errors import (
    ConnectionLost,
    IncompatibleVersion,
    LeadershipLost,
    NotLeader,
    RaftlogError,
    RequestTimeout,
    UnknownReplica,
)
from raftlog.net.handshake import encode_error
from raftlog.net.rpc import Request, Struct, WireError
from raftlog.net.server import Reply, ServerConnection
from raftlog.record.frame import Buffer
from raftlog.state.metadata import METADATA_TOPIC_ID, MetadataState
from raftlog.state.transactions import Target

R = TypeVar("R", bound=Struct)

Serve: TypeAlias = Callable[[Request[Any], memoryview, Reply], None]

METADATA_LOG: Final[Target] = METADATA_TOPIC_ID, 0
_BACKOFF_S: Final = 0.02
_TIMEOUT_MIN_S: Final = 0.1
_TRY_ANOTHER_BROKER_ERRORS: Final = (
    ConnectionLost,
    IncompatibleVersion,
    LeadershipLost,
    NotLeader,
    RequestTimeout,
    UnknownReplica,
)
"""Errors which suggest that the broker is not the leader, so that the next attempt goes to another broker."""


def is_retriable_and_not_applied(error: RaftlogError) -> bool:
    """Return whether the error is retriable and the request was certainly not applied."""
    return error.retriable and not error.indeterminate


def is_retriable(error: RaftlogError) -> bool:
    """Return whether to retry a request that is safe to apply twice."""
    return error.retriable


class LeaderRouter:
    """Sends requests from one broker to the leader of any log, or to any broker.

    Args:
        broker_id: The id of this broker.
        leaders: This broker's table of partition leaders.
        peers: This broker's connections to the others.
        serve: Handles a request on this broker.
        find_image: Returns this broker's metadata, which lists the replicas of each partition.
    """

    def __init__(
        self,
        broker_id: int,
        leaders: LeaderTable,
        peers: Peers,
        serve: Serve,
        find_image: Callable[[], MetadataState],
    ) -> None:
        self._broker_id = broker_id
        self._leaders = leaders
        self._peers = peers
        self._serve = serve
        self._find_image = find_image

    # -- logs ------------------------------------------------------------------------------------------------

    async def send_to_leader(
        self,
        log: Target,
        request: Request[R],
        payload: Buffer = b"",
        *,
        retry_for_s: float,
        timeout: float | None = None,
        should_retry: Callable[[RaftlogError], bool] = is_retriable_and_not_applied,
        backoff_s: float = _BACKOFF_S,
        bulk: bool = False,
    ) -> R:
        """Send a request to the leader of a log, retrying as needed, and return the response.

        If the broker that receives the request names another leader, that redirect is followed immediately,
        as part of the same attempt.

        Args:
            log: The (topic id, partition) of the log.
            request: A request that only a leader executes.
            payload: The request's payload.
            retry_for_s: For how many seconds to keep retrying. With 0, there is only one attempt.
            timeout: The seconds to wait for a response from another broker. The default is the remainder of
                ``retry_for_s``.
            should_retry: Returns whether to retry after the given error.
            backoff_s: The backoff between attempts, in seconds.
            bulk: Whether to use the bulk connection, so that a large payload does not delay heartbeats.

        Raises:
            RaftlogError: The request was rejected, or the last attempt failed with this error.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + retry_for_s
        follows_redirect = False
        while True:
            broker_id: int | None = None
            if timeout is None:
                attempt_timeout = max(deadline - loop.time(), _TIMEOUT_MIN_S)
            else:
                attempt_timeout = timeout

            try:
                # This raises the retriable UnknownReplica while this broker's metadata lacks a new topic.
                broker_id = self.choose_broker(log)
                response, _ = await self._exchange(broker_id, request, payload, attempt_timeout, bulk=bulk)
                return response
            except RaftlogError as error:
                if broker_id is not None:
                    self.report_failure(log, broker_id, error)
                # A second redirect in a row counts as a failed attempt. Otherwise two brokers that name each
                # other would be asked forever, without a backoff.
                follows_redirect = not follows_redirect and _redirect_target(error) not in (None, broker_id)
                if not follows_redirect:
                    can_retry = should_retry(error) and loop.time() + backoff_s < deadline
                    if not can_retry:
                        raise

            if not follows_redirect:
                await asyncio.sleep(backoff_s)

    def choose_broker(self, log: Target) -> int:
        """Return the broker to which the next request for a log's leader should go.

        This is for callers that have their own retry loop. They must report each error to
        :meth:`report_failure`.

        Raises:
            UnknownReplica: This broker does not know the log yet, or no longer knows it.
        """
        target = self._leaders.find_request_target(*log)
        if target is not None:
            return target

        members = self._members(log)
        if not members:
            raise UnknownReplica(
                "cannot route the request to its leader: the requested partition is not in the metadata "
                f"of broker {self._broker_id}"
            )
        return members[0]

    def report_failure(self, log: Target, broker_id: int, error: RaftlogError) -> None:
        """Report that a request to the broker ``broker_id`` failed.

        If the error suggests that the broker is not the leader, the next request goes to the leader that the
        error names, or else to the next broker that has a replica.
        """
        if not isinstance(error, _TRY_ANOTHER_BROKER_ERRORS):
            return
        if self._leaders.find_request_target(*log) not in (None, broker_id):
            return  # The table has been updated since the request was sent.
        redirect = _redirect_target(error)
        members = self._members(log)
        if redirect is not None:
            self._leaders.set_fallback(*log, redirect)
        elif members:
            next_position = members.index(broker_id) + 1 if broker_id in members else 0
            self._leaders.set_fallback(*log, members[next_position % len(members)])

    def _members(self, log: Target) -> list[int]:
        """Return the brokers that may know who leads a log."""
        if log == METADATA_LOG:
            return [self._broker_id]  # Every broker has a replica of the metadata.
        topic_id, partition = log
        topic = self._find_image().topic_by_id(topic_id)
        if topic is None or not 0 <= partition < len(topic.partitions):
            return []
        return list(dict.fromkeys(broker_id for _, broker_id in topic.partitions[partition].members))

    # -- brokers ---------------------------------------------------------------------------------------------

    async def send_to_broker(self, broker_id: int, request: Request[R], *, timeout: float) -> R:
        """Send a request to one broker, which may be this one, and return the response.

        ``timeout`` is in seconds, and includes the time to connect. It applies only to other brokers.

        Raises:
            RaftlogError: The request was rejected, or the broker cannot be reached.
        """
        response, _ = await self._exchange(broker_id, request, b"", timeout, bulk=False)
        return response

    async def send_for_payload(
        self, broker_id: int, request: Request[R], *, timeout: float
    ) -> tuple[R, Buffer]:
        """Send a request to one broker like :meth:`send_to_broker`, and also return the response's payload,
        which may be large.
        """
        return await self._exchange(broker_id, request, b"", timeout, bulk=True)

    async def send_locally(self, request: Request[R], payload: Buffer = b"") -> tuple[R, Sequence[Buffer]]:
        """Handle a request on this broker, and return the response and payload that a native client would
        get.

        Raises:
            RaftlogError: The request was rejected.
        """
        reply = _LocalReply()
        self._serve(request, memoryview(payload), reply)
        return await reply.answer

    async def _exchange(
        self, broker_id: int, request: Request[R], payload: Buffer, timeout: float, *, bulk: bool
    ) -> tuple[R, Buffer]:
        if broker_id == self._broker_id:
            response, buffers = await self.send_locally(request, payload)
            return response, b"".join(buffers)

        loop = asyncio.get_running_loop()
        began = loop.time()
        connection = await self._peers.connect(broker_id, timeout, bulk=bulk)
        remaining = max(timeout - (loop.time() - began), 0.0)
        payload_buffers = (payload,) if payload else ()
        return await connection.call(request, payload_buffers, timeout=remaining)


def _redirect_target(error: RaftlogError) -> int | None:
    """Return the broker id of the leader that a NotLeader error names, if the request can safely be resent
    there.

    Returns None for any other error.
    """
    if isinstance(error, NotLeader) and not error.indeterminate:
        return error.details.get("leader")
    return None


class _LocalReply:
    """The :class:`raftlog.net.server.Reply` for a request that this broker sent to itself, without a
    connection.
    """

    __slots__ = ("answer",)

    def __init__(self) -> None:
        self.answer: asyncio.Future[tuple[Any, Sequence[Buffer]]] = asyncio.get_running_loop().create_future()

    @property
    def connection(self) -> ServerConnection | None:
        return None

    @property
    def is_done(self) -> bool:
        return self.answer.done()

    def ok(self, response: Struct, payload: Sequence[Buffer] = ()) -> None:
        if not self.answer.done():  # The caller may have been cancelled.
            self.answer.set_result((response, payload))

    def part(self, response: Struct, size: int) -> None:
        raise AssertionError(
            "cannot send a partial response to a broker's request to itself: only Produce requests have "
            "partial responses, and a broker never sends those to itself"
        )

    def fail(self, error: RaftlogError) -> None:
        if not self.answer.done():
            self.answer.set_exception(error)

    def refusal(self, error: RaftlogError) -> WireError:
        return encode_error(error)

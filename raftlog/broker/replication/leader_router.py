"""Sends a request to the leader of a log: of a partition, of groups or transactions, or of the metadata.

Who asks need not know where the leader is, nor that there may be none for a moment. If it is on this broker,
the request goes to the handler that serves connections, too, without being encoded. Permissions are not
checked on either way: who asks for a client has done that.
"""

from __future__ import annotations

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
_PAUSE_S: Final = 0.02
_TIMEOUT_MIN_S: Final = 0.1
_NO_LEADER_THERE: Final = (
    ConnectionLost,
    IncompatibleVersion,
    LeadershipLost,
    NotLeader,
    RequestTimeout,
    UnknownReplica,
)
"""Errors after which another broker is asked."""


def has_not_happened(error: RaftlogError) -> bool:
    """Whether a request certainly was not carried out, and may be if it is sent again."""
    return error.retriable and not error.indeterminate


def is_retriable(error: RaftlogError) -> bool:
    """Whether to repeat a request that may be carried out twice."""
    return error.retriable


class LeaderRouter:
    """The way from one broker to all logs, and to all brokers.

    Args:
        broker_id: of this broker.
        leaders: who leads what, as far as it knows.
        peers: its connections to the others.
        serve: has it answer a request.
        find_image: returns its metadata, which say who has replicas.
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

    async def ask(
        self,
        log: Target,
        request: Request[R],
        payload: Buffer = b"",
        *,
        within: float,
        timeout: float | None = None,
        again: Callable[[RaftlogError], bool] = has_not_happened,
        pause: float = _PAUSE_S,
        bulk: bool = False,
    ) -> R:
        """The answer of a log's leader.

        If the broker that is asked names another leader, that one is asked at once, as part of the same try.

        Args:
            log: (topic id, partition).
            request: one that only a leader carries out.
            payload: of the request.
            within: no try begins later than so many seconds from now; 0: there is only one.
            timeout: seconds for the answer of another broker; None: what is left of ``within``.
            again: returns whether to try again after this error.
            pause: seconds between tries.
            bulk: the payload is large, and must not delay heartbeats.

        Raises:
            RaftlogError: the request was refused, or the error of the last try.
        """
        loop = asyncio.get_running_loop()
        end, is_sent_on = loop.time() + within, False
        while True:
            asked = self.choose(log)
            wait = max(end - loop.time(), _TIMEOUT_MIN_S) if timeout is None else timeout
            try:
                return (await self._exchange(asked, request, payload, wait, bulk=bulk))[0]
            except RaftlogError as error:
                self.missed(log, asked, error)
                is_sent_on = not is_sent_on and _named_in(error) not in (None, asked)
                if not is_sent_on and not (again(error) and loop.time() + pause < end):
                    raise
            if not is_sent_on:
                await asyncio.sleep(pause)

    def choose(self, log: Target) -> int:
        """The broker to ask for a log's leader. For callers with their own way to repeat requests, who then
        report each error to :meth:`missed`.

        Raises:
            UnknownReplica: nothing is known of this log (any more, or yet).
        """
        known = self._leaders.to_ask(*log)
        if known is not None:
            return known
        members = self._members(log)
        if not members:
            raise UnknownReplica(f"broker {self._broker_id} does not know the partition")
        return members[0]

    def missed(self, log: Target, asked: int, error: RaftlogError) -> None:
        """That broker has not carried out a request. If it may not lead, the next one goes to the leader that
        it names, or to the next broker with a replica."""
        if not isinstance(error, _NO_LEADER_THERE) or self._leaders.to_ask(*log) not in (None, asked):
            return  # or something newer was heard meanwhile
        named, members = _named_in(error), self._members(log)
        if named is not None:
            self._leaders.doubt(*log, named)
        elif members:
            following = members.index(asked) + 1 if asked in members else 0
            self._leaders.doubt(*log, members[following % len(members)])

    def _members(self, log: Target) -> list[int]:
        """The brokers that may know who leads a log."""
        if log == METADATA_LOG:
            return [self._broker_id]  # every broker has a replica
        topic = self._find_image().topic_by_id(log[0])
        if topic is None or not 0 <= log[1] < len(topic.partitions):
            return []
        return list(dict.fromkeys(broker_id for _, broker_id in topic.partitions[log[1]].members))

    # -- brokers ---------------------------------------------------------------------------------------------

    async def ask_broker(self, broker_id: int, request: Request[R], *, timeout: float) -> R:
        """The answer of one broker: of this one, or of another within ``timeout`` seconds.

        Raises:
            RaftlogError: the request was refused, or the broker cannot be reached.
        """
        return (await self._exchange(broker_id, request, b"", timeout, bulk=False))[0]

    async def ask_for_bytes(self, broker_id: int, request: Request[R], *, timeout: float) -> tuple[R, Buffer]:
        """The same for an answer with a payload, which may be large."""
        return await self._exchange(broker_id, request, b"", timeout, bulk=True)

    async def ask_here(self, request: Request[R], payload: Buffer = b"") -> tuple[R, Sequence[Buffer]]:
        """This broker's answer, as a native client gets it, and the answer's payload.

        Raises:
            RaftlogError: the request was refused.
        """
        reply = _LocalReply()
        self._serve(request, memoryview(payload), reply)
        return await reply.answer

    async def _exchange(
        self, broker_id: int, request: Request[R], payload: Buffer, timeout: float, *, bulk: bool
    ) -> tuple[R, Buffer]:
        if broker_id == self._broker_id:
            answer, buffers = await self.ask_here(request, payload)
            return answer, b"".join(buffers)
        connection = await self._peers.connect(broker_id, timeout, bulk=bulk)
        return await connection.call(request, (payload,) if payload else (), timeout=timeout)


def _named_in(error: RaftlogError) -> int | None:
    """The broker to which a refusal refers."""
    return error.details.get("leader") if isinstance(error, NotLeader) and not error.indeterminate else None


class _LocalReply:
    """The :class:`raftlog.net.server.Reply` to a request that came through no connection."""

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
        if not self.answer.done():  # the caller may have gone
            self.answer.set_result((response, payload))

    def part(self, response: Struct, size: int) -> None:
        raise AssertionError("only Produce requests are answered in parts, and those do not come this way")

    def fail(self, error: RaftlogError) -> None:
        if not self.answer.done():
            self.answer.set_exception(error)

    def refusal(self, error: RaftlogError) -> WireError:
        return encode_error(error)

"""Runs hundreds of mock brokers in one process, around one real broker that is the metadata leader.

Each mock registers, votes for the real broker, acknowledges metadata entries without storing them, and
replies to each heartbeat with one of its own. The real broker therefore receives as many messages as it would
in a real cluster.
"""

from __future__ import annotations

import asyncio
from multiprocessing.connection import Connection
from typing import Any, Final

import uvloop

from raftlog.broker.bootstrap.founding import FoundingPlan
from raftlog.broker.replication.message_codec import decode_messages
from raftlog.broker.replication.peers import Address, Peers
from raftlog.broker.tuning import open_files
from raftlog.broker.tuning.gc_tuning import raise_gc_thresholds
from raftlog.errors import RaftlogError
from raftlog.net import rpc
from raftlog.net.handshake import LocalIdentity
from raftlog.net.network import Runtime, real_runtime
from raftlog.net.server import Reply, RpcServer, ServerConnection
from raftlog.raft import types as raft
from raftlog.state.metadata import FIRST_REPLICA_ID, MetadataState
from raftlog.state.metadata_commands import RegisterBroker

_REAL: Final = 0
_RETRY_S: Final = 0.5
_CALL_S: Final = 30.0


class Mock:
    """One of them."""

    def __init__(self, runtime: Runtime, plan: FoundingPlan, broker_id: int) -> None:
        local = LocalIdentity(plan.cluster_id, "broker", broker_id, f"broker-{broker_id}", 1)
        self.server = RpcServer(runtime, local, plan.secret, self)
        self._runtime, self._plan, self._broker_id = runtime, plan, broker_id
        self._last_index = 0
        self._peers: Peers

    async def start(self, real: Address) -> None:
        """Listen, connect and register."""
        await self.server.start("127.0.0.1", 0)
        ignored: dict[str, Any] = dict.fromkeys(("on_up", "on_down", "on_learned", "on_replaced"), _ignore)
        self._peers = peers = Peers(self._runtime, self.server.local, self._plan.secret, **ignored)
        peers.learn({_REAL: real})
        peers.keep(_REAL)
        own = self._broker_id
        registration = RegisterBroker(
            own, own.to_bytes(16), f"node-{own}", "", own + 1, MetadataState.level_max
        )
        while True:
            try:
                connection = await peers.connect(_REAL, _CALL_S)
                command = MetadataState.codec.encode(registration)
                await connection.call(rpc.MetadataCommandRequest(), (command,), timeout=_CALL_S)
                return
            except RaftlogError:  # no leader yet, or it has not founded the cluster
                await asyncio.sleep(_RETRY_S)

    def on_open(self, connection: ServerConnection) -> None:
        """Everybody is welcome."""

    def on_close(self, connection: ServerConnection, error: Exception | None) -> None:
        """The real broker connects again."""

    def on_request(
        self, connection: ServerConnection, request: Any, payload: memoryview, reply: Reply
    ) -> None:
        """A mock serves nobody."""
        reply.fail(RaftlogError("this is a mock"))

    def on_one_way(self, connection: ServerConnection, message: Any, payload: memoryview) -> None:
        """Answer heartbeats and the metadata group."""
        if type(message) is rpc.BrokerHeartbeat:
            now_ms = int(asyncio.get_running_loop().time() * 1000)
            answer = rpc.BrokerHeartbeat(
                [], False, now_ms, message.sent_ms, rpc.HEARTBEAT_RATE_MINIMAL, message.pause_ms
            )
            self._peers.tell(_REAL, answer)
        elif type(message) is rpc.RaftMessages:
            for each in decode_messages(message, payload):
                if each.to < FIRST_REPLICA_ID and (response := self._answer(each)) is not None:
                    self._peers.send(_REAL, response)
            self._peers.flush()

    def _answer(self, message: raft.Message) -> raft.Message | None:
        head = message.sender, message.to, message.term
        if type(message) is raft.VoteRequest:
            return raft.VoteResponse(*head, True, message.pre)
        if type(message) is raft.AppendRequest:
            self._last_index = message.prev_index + len(message.entries)
            return raft.AppendResponse(*head, self._last_index)
        if type(message) is raft.Heartbeat and not message.quiet:
            return raft.HeartbeatResponse(*head, message.context, self._last_index)
        return None


def _ignore(*_: object) -> None:
    """Nothing is to be done."""


async def _serve(plan: FoundingPlan, real: Address, pipe: Connection) -> None:
    runtime = real_runtime()
    mocks = [Mock(runtime, plan, broker_id) for broker_id in plan.brokers if broker_id != _REAL]
    for first in range(0, len(mocks), 100):
        await asyncio.gather(*(mock.start(real) for mock in mocks[first : first + 100]))
    pipe.send("registered")
    await asyncio.to_thread(pipe.poll, None)  # until the other end is closed


def run(plan: FoundingPlan, real: Address, pipe: Connection) -> None:
    """Be all brokers of the plan but the first, which is at that address."""
    open_files.raise_open_file_limit()
    raise_gc_thresholds()
    uvloop.run(_serve(plan, real, pipe))

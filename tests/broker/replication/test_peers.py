"""Connections between brokers are opened, may break at any moment, and are reopened."""

import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from raftlog.broker.replication.peers import Address, Peers
from raftlog.errors import AuthenticationFailed, ConnectionLost
from raftlog.net.connection import RpcConnection
from raftlog.net.handshake import LocalIdentity
from raftlog.net.network import Runtime
from raftlog.net.rpc_peers import Addresses, RaftMessages
from raftlog.net.server import Reply, RpcServer, ServerConnection
from raftlog.raft.types import AppendResponse, Heartbeat
from simulator.environment.loop import SimLoop
from simulator.environment.network import SimNetwork

PORT = 9000
SECRET = b"s" * 32


class Member:
    """A minimal broker that has only peer connections, in its own simulated process."""

    def __init__(self, world: Links, broker_id: int, incarnation: int = 1) -> None:
        self.name = f"b{broker_id}"
        self.heard: list[str] = []
        self.learned = 0
        self.keeps_all = True
        self.received: list[tuple[str, Any]] = []
        network = world.network.for_node(self.name, self.name)
        runtime = Runtime(network, random.Random(broker_id), lambda: 0, world.loop.time)
        local = LocalIdentity("c", "broker", broker_id, self.name, incarnation)
        self.server = RpcServer(runtime, local, SECRET, self)
        world.run(self.server.start(self.name, PORT), self.name)
        self.peers = Peers(
            runtime,
            self.server.local,
            SECRET,
            on_up=self._on_up,
            on_down=lambda other: self.heard.append(f"down {other}"),
            on_learned=self._on_addresses_changed,
            on_replaced=lambda error: self.heard.append(type(error).__name__),
        )

    def _on_up(self, other, _incarnation):
        self.heard.append(f"up {other}")
        self.peers.tell(other, Addresses(self.peers.addresses))

    def _on_addresses_changed(self) -> None:
        self.learned += 1
        for other in self.peers.addresses if self.keeps_all else ():
            self.peers.keep(other)

    def on_open(self, connection: ServerConnection) -> None:
        """Accept every connection."""

    def on_request(
        self, connection: ServerConnection, request: Any, payload: memoryview, reply: Reply
    ) -> None:
        raise AssertionError("peers send no requests here")

    def on_one_way(self, connection: ServerConnection, message: Any, payload: memoryview) -> None:
        self.received.append((connection.peer.purpose, message))
        if isinstance(message, Addresses):
            self.peers.learn(message.brokers)

    def on_close(self, connection: ServerConnection, error: Exception | None) -> None:
        """Do nothing, because the side that opened the connection detects its loss."""


class Links:
    """A few members on a simulated network."""

    def __init__(self, seed: int = 0) -> None:
        self.loop = SimLoop(seed, steps_max=2_000_000)
        self.network = SimNetwork(self.loop, random.Random(seed))
        self.members: dict[int, Member] = {}

    @classmethod
    @contextmanager
    def of_two(cls, seed: int = 0) -> Iterator[Links]:
        """Create members 0 and 1. Only member 0 knows the other's address."""
        made = cls(seed)
        try:
            made.add(0)
            made.add(1)
            made.learn(0, {1: (1, "b1", PORT)})
            yield made
        finally:
            made.loop.close()

    def run(self, work: Any, node: str) -> Any:
        return self.loop.run_until_complete(self.loop.run_as(node, work))

    def add(self, broker_id: int, incarnation: int = 1) -> Member:
        member = self.members[broker_id] = Member(self, broker_id, incarnation)
        self.learn(broker_id, {broker_id: (incarnation, member.name, PORT)})
        return member

    def learn(self, broker_id: int, addresses: dict[int, Address]) -> None:
        member = self.members[broker_id]

        async def learn() -> None:
            member.peers.learn(addresses)

        self.run(learn(), member.name)

    def both_up(self) -> bool:
        return self.members[0].peers.is_up(1) and self.members[1].peers.is_up(0)


@pytest.fixture
def links() -> Iterator[Links]:
    """Return members 0 and 1. Only member 0 knows the other's address."""
    with Links.of_two() as made:
        yield made


def heartbeat(to: int = 5) -> Heartbeat:
    return Heartbeat(to, 6, 1, 0)


async def send(member: Member, *messages: Any, to: int = 1) -> None:
    for message in messages:
        member.peers.send(to, message)
    member.peers.flush()


def test_a_broker_that_learns_of_a_peer_introduces_itself_and_both_sides_connect(links: Links) -> None:
    zero, one = links.members[0], links.members[1]
    links.loop.run_until(links.both_up, 5.0)
    assert (zero.heard, one.heard) == (["up 1"], ["up 0"])
    assert one.peers.addresses == zero.peers.addresses == {0: (1, "b0", PORT), 1: (1, "b1", PORT)}
    assert zero.peers.is_up(0), "a broker should always count as connected to itself"
    assert not zero.peers.is_up(7)


def test_the_newest_incarnation_wins(links: Links) -> None:
    links.learn(0, {2: (1, "b2", PORT)})
    links.learn(0, {2: (3, "elsewhere", PORT)})
    learned = links.members[0].learned
    for older_or_the_same in (2, 3):
        links.learn(0, {2: (older_or_the_same, "b2", PORT)})
    assert links.members[0].peers.addresses[2] == (3, "elsewhere", PORT)
    assert links.members[0].learned == learned


def test_an_on_demand_connection_is_opened_for_a_request_and_closed_when_idle(links):
    zero, stranger = links.members[0], links.add(2)
    links.loop.run_until(links.both_up, 5.0)
    zero.keeps_all = stranger.keeps_all = False
    links.learn(0, {2: (1, "b2", PORT)})

    async def sweep():
        zero.peers.close_unused()

    links.loop.run_for(5.0)
    assert not stranger.server.connections
    assert not zero.peers.is_down(2), "a peer that was never contacted should not count as down"
    for _ in range(2):
        assert links.run(zero.peers.connect(2, 1.0), "b0").peer.broker_id == 2
        links.loop.run_for(40.0)
        links.run(sweep(), "b0")
        assert zero.peers.is_up(2)
    links.loop.run_for(40.0)
    links.run(sweep(), "b0")
    links.loop.run_until(lambda: not stranger.server.connections, 1.0)
    assert zero.heard == ["up 1", "up 2"], (
        "the permanent link should stay up, and closing the idle one should not count as a failure"
    )


def test_only_the_first_request_waits_for_an_unreachable_on_demand_peer(links):
    zero = links.members[0]
    zero.keeps_all = False
    links.add(2)
    links.network.power_cut("b2")
    links.learn(0, {2: (1, "b2", PORT)})
    waited = []
    for timeout in (1.0, 10.0, 10.0):
        start = links.loop.time()
        with pytest.raises(ConnectionLost):
            links.run(zero.peers.connect(2, timeout), "b0")
        waited.append(round(links.loop.time() - start))
    assert waited == [1, 2, 0]
    assert zero.peers.is_down(2)


def test_messages_to_many_brokers_are_sent_over_several_iterations_and_stay_in_order(links, monkeypatch):
    monkeypatch.setattr("raftlog.broker.replication.peers._LINKS_PER_FLUSH", 2)
    zero, others = links.members[0], range(2, 9)
    for each in others:
        links.add(each).keeps_all = False
    links.learn(0, {each: (1, f"b{each}", PORT) for each in others})
    links.loop.run_for(1.0)

    async def send_to_all():
        for each in others:
            links.members[each].received.clear()
            zero.peers.send(each, heartbeat())
        zero.peers.flush()
        waiting = len(zero.peers._links_to_flush)
        zero.peers.tell(8, Addresses({}))
        return waiting

    assert links.run(send_to_all(), "b0") == 5
    links.loop.run_for(1.0)
    got = [[type(message) for _, message in links.members[each].received] for each in others]
    assert got == [[RaftMessages]] * 6 + [[RaftMessages, Addresses]]


def test_a_broker_ignores_updates_to_its_own_address(links: Links) -> None:
    links.learn(0, {0: (99, "elsewhere", 1)})
    assert links.members[0].peers.addresses[0] == (1, "b0", PORT)


def test_urgent_and_bulk_messages_use_separate_connections_with_one_frame_each(links: Links) -> None:
    links.loop.run_until(links.both_up, 5.0)
    zero, one = links.members[0], links.members[1]
    one.received.clear()
    links.run(send(zero, heartbeat(1), AppendResponse(2, 6, 1, 9), heartbeat(3)), "b0")
    links.loop.run_until(lambda: len(one.received) == 2, 1.0)
    by_purpose = dict(one.received)
    assert [row[1] for row in by_purpose["control"].messages] == [1, 3]
    assert [row[1] for row in by_purpose["bulk"].messages] == [2]
    assert isinstance(by_purpose["bulk"], RaftMessages)


def test_messages_to_a_disconnected_peer_are_dropped(links: Links) -> None:
    zero, one = links.members[0], links.members[1]
    links.run(send(zero, heartbeat(1)), "b0")
    links.run(send(zero, heartbeat(1), to=9), "b0")
    links.loop.run_until(links.both_up, 5.0)
    assert not [message for _, message in one.received if isinstance(message, RaftMessages)]


@pytest.mark.parametrize("seed", range(5))
def test_a_broken_link_is_reported_once_and_reconnected(seed: int) -> None:
    with Links.of_two(seed) as links:
        links.loop.run_until(links.both_up, 5.0)
        zero = links.members[0]
        for _ in range(3):
            zero.heard.clear()
            assert links.network.break_connections("b0", "b1")
            links.loop.run_until(lambda: zero.heard == ["down 1", "up 1"], 5.0)
            links.loop.run_until(links.both_up, 5.0)


def test_sending_into_a_connection_that_has_just_broken_is_dropped_like_any_other(links: Links) -> None:
    """Messages are sent after the connection breaks, but before the link notices. Messages to other peers are
    still delivered.
    """
    links.add(2)
    links.learn(0, {2: (1, "b2", PORT)})
    zero = links.members[0]
    links.loop.run_until(lambda: links.both_up() and zero.peers.is_up(2), 5.0)
    links.members[2].received.clear()

    async def break_and_send() -> None:
        zero.peers.connection(1).close()
        for connection in (zero.peers._links[1].bulk, zero.peers._links[1].control):
            assert connection is not None
            connection.close()
        for to in (1, 2):
            zero.peers.send(to, heartbeat(to))
            zero.peers.send(to, AppendResponse(to, 6, 1, 9))
        zero.peers.flush()
        zero.peers.learn({3: (1, "nowhere", PORT)})

    links.run(break_and_send(), "b0")
    links.loop.run_until(
        lambda: sum(isinstance(each, RaftMessages) for _, each in links.members[2].received) == 2, 1.0
    )
    links.loop.run_until(lambda: zero.heard[-1] == "up 1" and "down 1" in zero.heard, 5.0)


def test_a_link_is_not_up_if_its_first_connection_breaks_while_the_second_opens(
    links: Links, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The link must not count as up, and the broker must keep reconnecting."""
    opened: list[RpcConnection] = []
    real = RpcConnection.open.__func__

    async def open_and_break(cls: Any, *args: Any, **options: Any) -> RpcConnection:
        connection: RpcConnection = await real(cls, *args, **options)
        if args[3].broker_id == 0:
            opened.append(connection)
            if len(opened) == 2:
                opened[0].close()
                while not opened[0].closed or opened[0]._is_open:
                    await links.loop.create_task(_turn())
        return connection

    monkeypatch.setattr(RpcConnection, "open", classmethod(open_and_break))
    links.loop.run_until(links.both_up, 5.0)
    assert len(opened) == 4
    assert opened[1].closed, "the second connection of the failed attempt should be closed"
    assert links.members[0].heard == ["up 1"]


async def _turn() -> None:
    """Do nothing. As a task, this takes one iteration of the event loop."""


@pytest.mark.parametrize(
    "address", [(5, "b1", 70_000), (5, "b1", -1), (5, "x" * 300, PORT), (5, "a\0b", PORT)]
)
def test_an_invalid_address_does_not_crash_the_broker(
    links: Links, address: Address, monkeypatch: pytest.MonkeyPatch
) -> None:
    """For invalid addresses, the real network raises different errors than for unreachable ones."""
    zero = links.members[0]
    links.loop.run_until(links.both_up, 5.0)
    real = RpcConnection.open.__func__

    async def as_real(cls: Any, runtime: Runtime, host: str, port: int, *args: Any, **options: Any) -> Any:
        if not 0 <= port <= 65_535:
            raise OverflowError("connect_ex(): port must be 0-65535.")
        if len(host) > 63 or "\0" in host:
            raise UnicodeError("label too long") if len(host) > 63 else ValueError("embedded null")
        return await real(cls, runtime, host, port, *args, **options)

    monkeypatch.setattr(RpcConnection, "open", classmethod(as_real))
    links.learn(0, {1: address})
    links.network.break_connections("b0", "b1")
    links.loop.run_until(lambda: "down 1" in zero.heard, 5.0)
    links.loop.run_for(2.0)
    links.learn(0, {1: (6, "b1", PORT)})
    links.loop.run_until(lambda: zero.peers.is_up(1), 5.0)


def test_a_different_broker_at_a_peers_address_is_not_mistaken_for_the_peer(links: Links) -> None:
    links.loop.run_until(links.both_up, 5.0)
    links.learn(0, {7: (1, "b1", PORT)})
    links.loop.run_for(3.0)
    assert not links.members[0].peers.is_up(7)
    links.add(7)
    links.learn(0, {7: (2, "b7", PORT)})
    links.loop.run_until(lambda: links.members[0].peers.is_up(7), 5.0)


def test_hurry_skips_the_reconnect_backoff(links: Links) -> None:
    zero = links.members[0]
    links.network.for_node("b2", "b2")  # Create a host on which nothing listens yet.
    links.learn(0, {2: (1, "b2", PORT)})
    links.loop.run_for(20.0)
    links.add(2)

    async def hurry() -> None:
        zero.peers.connect_now(2)

    start = links.loop.time()
    links.run(hurry(), "b0")
    links.loop.run_until(lambda: zero.peers.is_up(2), 5.0)
    assert links.loop.time() - start < 0.1


@pytest.mark.slow_cases("64")
@pytest.mark.parametrize("steps", range(0, 80, 4))
def test_closing_at_any_moment_leaves_no_connection_behind(steps: int) -> None:
    with Links.of_two(steps) as links:
        target = links.loop.steps + steps
        links.loop.run_until(lambda: links.loop.steps >= target or links.both_up(), 5.0)
        links.run(links.members[0].peers.close(), "b0")
        links.loop.run_for(2.0)
        mine = [each for each in links.members[1].server.connections if each.peer.broker_id == 0]
        assert not mine, "the peer still has a connection from the closed broker"


def test_a_broker_with_a_different_secret_is_never_up(links: Links) -> None:
    zero = links.members[0]
    stranger = links.add(2)
    stranger.server.secret = b"other" * 6
    links.learn(0, {2: (1, "b2", PORT)})
    links.loop.run_for(3.0)
    assert not zero.peers.is_up(2)
    stranger.server.secret = SECRET
    links.loop.run_until(lambda: zero.peers.is_up(2), 5.0)
    assert AuthenticationFailed.retriable is False


def test_a_superseded_incarnation_is_notified_and_stops_connecting(links: Links) -> None:
    """Two processes run as the same broker. The older one learns this from a peer, and stops reconnecting."""
    links.loop.run_until(links.both_up, 5)
    links.members[1].server.note_incarnation(0, 2)
    links.loop.run_until(lambda: "StaleIncarnation" in links.members[0].heard, 5)
    links.loop.run_for(5)
    assert links.members[0].heard.count("StaleIncarnation") == 1
    assert not links.members[0].peers.is_up(1)

"""Tests the handshake: the secret, the cluster id, versions, incarnations and timeouts."""

import asyncio
import contextlib
import logging
import random
from collections.abc import Iterator

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftlog.errors import (
    AuthenticationFailed,
    Busy,
    ConfigError,
    ConnectionLost,
    IncompatibleVersion,
    ProtocolError,
    StaleIncarnation,
)
from raftlog.net.connection import RpcConnection
from raftlog.net.frames import Buffer, Kind, encode_head
from raftlog.net.handshake import HANDSHAKE_VERSION, Handshake, LocalIdentity, Proof
from raftlog.net.rpc import RPC_VERSION_MAX, Empty
from raftlog.net.server import ServerConnection
from raftlog.net.stream import Limits
from tests.net.net_world import PORT, SECRET, RpcWorld, broker, client, produce


@pytest.fixture
def world() -> Iterator[RpcWorld]:
    with RpcWorld() as world:
        yield world


def next_valid_request_succeeds(world: RpcWorld) -> None:
    connection = world.dial(node="valid")
    response, payload = world.run("valid", connection.call(produce(3), (b"x",), timeout=5.0))
    assert (response.batches[0].base_offset, bytes(payload)) == (3, b"x")
    connection.close()


FIELDS = msgspec.to_builtins(Handshake(client(), SECRET, "client", random.Random(1)).hello)
anything = st.sampled_from(
    [None, True, 0, 1, -1, 2**64 - 1, 0.5, "", "client", "broker", "é\n", b"", bytes(32), [], ["a", 1], {}]
)


@pytest.mark.parser
@given(
    fields=st.lists(st.tuples(st.integers(0, len(FIELDS)), anything), max_size=3),
    changes=st.lists(st.tuples(st.integers(0, 200), st.integers(0, 255)), max_size=3),
    cut=st.integers(0, 9),
    mac=st.binary(max_size=40),
)
def test_input_before_authentication_is_rejected_or_parses_to_a_valid_message(
    fields: list[tuple[int, object]], changes: list[tuple[int, int]], cut: int, mac: bytes
) -> None:
    """Anyone who can reach a broker's port can send this input."""
    values = list(FIELDS)
    for position, value in fields:
        values[position : position + 1] = [value]
    header = bytearray(msgspec.msgpack.encode(values))
    for position, byte in changes:
        header[position % len(header)] = byte
    acceptor = Handshake(broker(1), SECRET, "client", random.Random(2))
    try:
        hello = acceptor.receive_hello(header[: len(header) - cut])
    except ProtocolError:
        return
    assert str(hello)
    assert msgspec.convert(msgspec.to_builtins(hello), type(hello)) == hello
    with pytest.raises((AuthenticationFailed, ProtocolError)):
        acceptor.verify(mac, dialer=True)
    with contextlib.suppress(AuthenticationFailed, IncompatibleVersion):
        acceptor.check_peer_and_choose_version()


def test_both_sides_learn_the_peers_identity(world: RpcWorld) -> None:
    server = world.serve()
    connection = world.dial(broker(2, incarnation=9), purpose="control")
    assert (connection.peer.role, connection.peer.broker_id) == ("broker", 1)
    assert connection.peer.address == ("hs", PORT) == server.local.address
    (accepted,) = server.connections
    assert world.handler.opened == [accepted]
    peer = accepted.peer
    assert (peer.role, peer.broker_id, peer.incarnation, peer.purpose) == ("broker", 2, 9, "control")
    assert connection.rpc_version == accepted.rpc_version == RPC_VERSION_MAX


def test_wrong_secret_is_refused_and_logged(world: RpcWorld, caplog: pytest.LogCaptureFixture) -> None:
    world.serve()
    with caplog.at_level(logging.WARNING, "raftlog.net"), pytest.raises(AuthenticationFailed):
        world.dial(secret=b"a guess")
    assert "does not know the secret" in caplog.text
    assert not world.handler.opened
    next_valid_request_succeeds(world)


def test_a_server_that_does_not_know_the_secret_is_detected(world: RpcWorld) -> None:
    """The server accepts any proof, but the client must still reject the server."""
    server = world.serve(secret=b"not the secret")

    class Impostor(Handshake):
        def verify(self, header: Buffer, *, dialer: bool) -> None:
            """Accept any proof."""

    def accept() -> ServerConnection:
        connection = server.accept()
        connection._handshake = Impostor(server.local, server.secret, "client", server.runtime.random)
        return connection

    world.network._listeners["hs", PORT].factory = accept
    with pytest.raises(AuthenticationFailed):
        world.dial()


def test_the_secret_is_never_sent(world: RpcWorld) -> None:
    sent: list[bytes] = []
    world.loop.note = lambda data: sent.append(bytes(data))  # type: ignore[method-assign]
    world.serve()
    world.dial()
    assert sent
    assert SECRET not in b"".join(sent)


def test_other_cluster_is_refused(world: RpcWorld) -> None:
    world.serve()
    with pytest.raises(AuthenticationFailed, match="cluster 'c2'"):
        world.dial(LocalIdentity("c2", "client", client_id="x"))
    next_valid_request_succeeds(world)


@pytest.mark.parametrize(
    ("ours", "theirs", "agreed"),
    [((1, 3), (2, 5), 3), ((2, 2), (1, 2), 2), ((1, 1), (2, 3), None), ((4, 9), (1, 3), None)],
)
def test_the_highest_common_version_is_taken(
    world: RpcWorld, ours: tuple[int, int], theirs: tuple[int, int], agreed: int | None
) -> None:
    def ranged(local: LocalIdentity, versions: tuple[int, int]) -> LocalIdentity:
        return msgspec.structs.replace(local, version_min=versions[0], version_max=versions[1])

    server = world.serve(local=ranged(broker(1), theirs))
    if agreed is None:
        with pytest.raises(IncompatibleVersion, match="speaks rpc versions"):
            world.dial(ranged(client(), ours))
        assert not server.connections
    else:
        connection = world.dial(ranged(client(), ours))
        assert connection.rpc_version == agreed
        world.run("c", connection.call(produce(), timeout=5.0))


def test_unknown_handshake_version_is_answered_so_that_the_peer_can_read_it(world: RpcWorld) -> None:
    world.serve()
    raw = world.dial_raw()
    raw.transport.write(encode_head(Kind.HELLO, 0, HANDSHAKE_VERSION + 1, 0, Empty()))
    world.until(lambda: raw.lost)
    assert b"IncompatibleVersion" in raw.received
    next_valid_request_succeeds(world)


def test_old_incarnation_is_refused(world: RpcWorld, caplog: pytest.LogCaptureFixture) -> None:
    server = world.serve()
    world.dial(broker(2, incarnation=5), node="new")
    with caplog.at_level(logging.WARNING, "raftlog.net"), pytest.raises(StaleIncarnation) as caught:
        world.dial(broker(2, incarnation=4), node="old")
    assert caught.value.newest == 5
    assert "newer process" in caplog.text
    world.dial(broker(3, incarnation=1), node="other")
    world.dial(broker(2, incarnation=5), node="new", purpose="bulk")
    assert len(server.connections) == 3
    next_valid_request_succeeds(world)


def test_a_newer_incarnation_closes_the_connections_of_the_older_one(world: RpcWorld) -> None:
    server = world.serve()
    lost: list[object] = []
    old = [
        world.dial(
            broker(2, incarnation=1), node="old", purpose=purpose, on_close=lambda c, e: lost.append(c)
        )
        for purpose in ("control", "bulk")
    ]
    other = world.dial(broker(3, incarnation=1), node="other")
    new = world.dial(broker(2, incarnation=2), node="new")
    world.until(lambda: len(lost) == 2)
    assert all(connection.closed for connection in old)
    assert not other.closed
    assert not new.closed
    assert {str(connection.peer) for connection in server.connections} == {
        "broker 3.1 (client)",
        "broker 2.2 (client)",
    }
    assert [type(error) for _, error in world.handler.closed] == [StaleIncarnation] * 2


def test_an_incarnation_learned_elsewhere_counts_too(world: RpcWorld) -> None:
    server = world.serve()
    world.dial(broker(2, incarnation=1), node="old")
    server.note_incarnation(2, 7)
    world.until(lambda: not server.connections)
    with pytest.raises(StaleIncarnation):
        world.dial(broker(2, incarnation=6), node="old")


def test_an_unauthenticated_hello_closes_no_connection(world: RpcWorld) -> None:
    """A stranger must not be able to fence a broker by claiming a newer incarnation."""
    server = world.serve()
    world.dial(broker(2, incarnation=1), node="real")
    with pytest.raises(AuthenticationFailed):
        world.dial(broker(2, incarnation=99), node="stranger", secret=b"guess")
    assert len(server.connections) == 1
    world.dial(broker(2, incarnation=1), node="real")


def test_the_handler_may_refuse_with_a_typed_error(world: RpcWorld) -> None:
    server = world.serve()
    world.handler.refuse = Busy("too many clients", limit=3)
    with pytest.raises(Busy, match="too many clients") as caught:
        world.dial()
    assert caught.value.limit == 3
    world.loop.run_for(1.0)
    assert not server.connections
    assert not world.handler.closed, (
        "on_close should not be called for a connection that the handler rejected"
    )
    world.handler.refuse = None
    next_valid_request_succeeds(world)


def test_half_open_handshake_is_closed_after_a_timeout(
    world: RpcWorld, caplog: pytest.LogCaptureFixture
) -> None:
    server = world.serve(limits=Limits(handshake_seconds=2.0))
    raw = world.dial_raw()
    start = world.loop.time()
    with caplog.at_level(logging.WARNING, "raftlog.net"):
        world.until(lambda: raw.lost)
    assert 1.9 < world.loop.time() - start < 2.1
    assert "no handshake within" in caplog.text
    assert not server._connections_in_handshake
    next_valid_request_succeeds(world)


def test_the_handshake_with_a_silent_server_times_out(world: RpcWorld) -> None:
    async def listen() -> None:
        await world.runtime("s").network.listen(asyncio.Protocol, "hs", PORT)

    world.run("s", listen())
    with pytest.raises(ConnectionLost, match=r"no handshake from \S+ within 2\.916 s$"):
        world.dial(timeout=2.9159999999997126)


def test_giving_up_at_any_moment_leaves_no_connection_behind(world: RpcWorld) -> None:
    server = world.serve()
    closed: list[object] = []
    finished = 0
    for steps in range(1, 60):
        opening = RpcConnection.open(
            world.runtime("c"), "hs", PORT, client(), SECRET, on_close=lambda c, e: closed.append(c)
        )
        task = world.loop.run_as("c", opening)
        until = world.loop.steps + steps
        world.until(lambda until=until, task=task: world.loop.steps >= until or task.done())
        finished += task.done()
        if task.done():
            task.result().close()
        else:
            task.cancel()
        world.loop.run_for(1.0)
        assert not server.connections, f"a connection remained after cancelling at step {steps}"
        assert not server._connections_in_handshake
    assert 0 < finished < 59
    assert len(closed) == finished, (
        "only connections that were returned to the caller should be reported as closed"
    )


def test_too_many_half_open_handshakes(world: RpcWorld) -> None:
    world.serve(limits=Limits(handshakes_max=3))
    raws = [world.dial_raw(f"n{i}") for i in range(4)]
    world.until(lambda: raws[0].lost, 1.0)
    assert not any(raw.lost for raw in raws[1:]), (
        "only the connection that has been silent the longest should be closed"
    )
    next_valid_request_succeeds(world)
    world.until(lambda: all(raw.lost for raw in raws))


def test_silent_connections_do_not_lock_out_other_clients(world: RpcWorld) -> None:
    """A client can connect even if every silent connection that the server closes is replaced by a
    new one.
    """
    server = world.serve(limits=Limits(handshakes_max=3))
    raws = [world.dial_raw(f"n{i}") for i in range(3)]
    for _ in range(20):
        next_valid_request_succeeds(world)
        while len(server._connections_in_handshake) < 3:
            raws.append(world.dial_raw(f"n{len(raws)}"))
    assert len(raws) == 23


@pytest.mark.parametrize(
    "data",
    [
        encode_head(Kind.REQUEST, 10, RPC_VERSION_MAX, 1, produce()),
        encode_head(Kind.PROOF, 0, HANDSHAKE_VERSION, 0, Proof(b"")),
        encode_head(Kind.HELLO, 0, HANDSHAKE_VERSION, 0, Proof(b"not a hello")),
        encode_head(Kind.HELLO, 0, HANDSHAKE_VERSION, 0, Empty(), 5000) + bytes(5000),
        b"GET / HTTP/1.1\r\n\r\n",
        bytes(100),
    ],
    ids=["request first", "proof first", "bad hello", "5000 bytes", "http", "zeros"],
)
def test_garbage_before_the_handshake_closes_the_connection(
    world: RpcWorld, data: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    world.serve()
    raw = world.dial_raw()
    with caplog.at_level(logging.WARNING, "raftlog.net"):
        raw.transport.write(data)
        world.until(lambda: raw.lost, 1.0)
    assert "closed" in caplog.text
    assert not world.handler.opened
    next_valid_request_succeeds(world)


def test_at_most_4_kib_are_read_before_the_handshake_ends(world: RpcWorld) -> None:
    """The limit applies to the total, so several frames that are each small enough cannot bypass it."""
    world.serve()
    raw = world.dial_raw()
    hello = Handshake(client("x" * 200), SECRET, "client", world.runtime("c").random).hello
    raw.transport.write(encode_head(Kind.HELLO, 0, HANDSHAKE_VERSION, 0, hello))
    world.until(lambda: bool(raw.received))
    raw.transport.write(encode_head(Kind.PROOF, 0, HANDSHAKE_VERSION, 0, Proof(bytes(4000)))[:-1])
    world.until(lambda: raw.lost, 1.0)


def test_a_client_id_too_long_for_a_hello_is_a_config_error(world: RpcWorld) -> None:
    world.serve()
    with pytest.raises(ConfigError, match="client_id"):
        world.dial(client("x" * 4000))


def test_a_replayed_handshake_is_rejected(world: RpcWorld) -> None:
    """The test resends a successful client's handshake messages verbatim on a new connection."""
    world.serve()
    world.dial()
    overheard = world.handler.opened[0]._handshake
    hello = msgspec.Raw(overheard._peer_hello)
    proof = Proof(overheard._mac(dialer=True, ours=False))
    raw = world.dial_raw("eve")
    raw.transport.write(encode_head(Kind.HELLO, 0, HANDSHAKE_VERSION, 0, hello))
    world.until(lambda: bool(raw.received))
    raw.transport.write(encode_head(Kind.PROOF, 0, HANDSHAKE_VERSION, 0, proof))
    world.until(lambda: raw.lost)
    assert b"AuthenticationFailed" in raw.received
    assert len(world.handler.opened) == 1


def test_a_proof_for_one_direction_is_rejected_in_the_other() -> None:
    rng = random.Random(0)
    dialer = Handshake(client(), SECRET, "client", rng)
    acceptor = Handshake(broker(1), SECRET, "client", rng)
    encode = msgspec.msgpack.encode
    dialer.receive_hello(encode(acceptor.hello))
    acceptor.receive_hello(encode(dialer.hello))
    acceptor.verify(encode(dialer.proof(of_dialer=True)), dialer=True)
    dialer.verify(encode(acceptor.proof(of_dialer=False)), dialer=False)
    with pytest.raises(AuthenticationFailed):
        dialer.verify(encode(dialer.proof(of_dialer=True)), dialer=False)
    with pytest.raises(AuthenticationFailed):
        acceptor.verify(encode(acceptor.proof(of_dialer=False)), dialer=True)


def test_an_error_is_sent_even_if_its_details_cannot_be_encoded(world: RpcWorld) -> None:
    world.serve()
    world.handler.refuse = Busy("x", unspeakable=object(), limit=3)
    with pytest.raises(Busy, match="x") as caught:
        world.dial()
    assert "object" in caught.value.unspeakable

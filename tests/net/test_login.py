"""Users log in on connections of raftlog's own protocol."""

from collections.abc import Iterator

import pytest

from raftlog.errors import AuthenticationFailed, Busy
from raftlog.net.connection import RpcConnection
from raftlog.net.frames import Kind, encode_head
from raftlog.net.handshake import HANDSHAKE_VERSION, Handshake, LocalIdentity, Proof
from raftlog.net.network import compute_inline
from raftlog.net.server import RpcServer
from raftlog.security.audit import Audit
from raftlog.security.credentials import Credentials
from raftlog.security.login import CHECK_S, Authenticator
from raftlog.security.scram import HASHES, make_verifier
from raftlog.security.settings import SecurityConfig
from raftlog.security.users import User
from tests.net.net_world import RpcWorld, client, produce


class Users:
    settings = SecurityConfig()
    revision = 1

    def __init__(self, mechanism: str) -> None:
        self.users = {"ann": User("ann", {mechanism: make_verifier("secret", mechanism, iterations=4096)})}


@pytest.fixture
def world() -> Iterator[RpcWorld]:
    with RpcWorld() as world:
        yield world


def serve(world: RpcWorld, mechanism: str = "SCRAM-SHA-256") -> tuple[RpcServer, Users]:
    server, users = world.serve(), Users(mechanism)
    server.logins = Authenticator(users, b"secret", lambda: world.loop.wall_ms("s"), compute_inline, Audit())
    return server, users


def log_in(
    world: RpcWorld, user: str = "ann", password: str = "secret", local: LocalIdentity | None = None
) -> RpcConnection:
    return world.dial(local or client(), secret=b"", credentials=Credentials(user, password))


@pytest.mark.parametrize("mechanism", HASHES)
@pytest.mark.parametrize("cluster", ["c1", ""])
def test_a_user_logs_in(world: RpcWorld, mechanism: str, cluster: str) -> None:
    """The login works with each mechanism, whether or not the client knows the cluster id."""
    serve(world, mechanism)
    connection = log_in(world, local=LocalIdentity(cluster, "client", client_id="app"))
    assert connection.peer.cluster_id == "c1"
    world.run("c", connection.call(produce(), timeout=5.0))
    (accepted,) = world.handler.opened
    assert (accepted.client.principal, accepted.client.is_trusted) == ("User:ann", False)


def test_invalid_logins_are_rejected(world: RpcWorld) -> None:
    server, _ = serve(world)
    for user, password in (("ann", "Secret"), ("bob", "secret")):
        with pytest.raises(AuthenticationFailed, match="wrong user or password"):
            log_in(world, user, password)
    with pytest.raises(AuthenticationFailed, match="belongs to cluster"):
        log_in(world, local=LocalIdentity("c2", "client"))
    for role in ("broker", "controller"):
        with pytest.raises(AuthenticationFailed, match="must know the cluster's secret"):
            log_in(world, local=LocalIdentity("c1", role, broker_id=2, incarnation=9))
    server.logins = None
    with pytest.raises(Busy, match="starting"):
        log_in(world)
    assert not world.handler.opened


def test_the_client_rejects_a_broker_that_does_not_know_the_user(
    world: RpcWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The broker accepts every login, as an impostor would in order to see what clients send."""
    serve(world)
    monkeypatch.setattr("raftlog.security.scram.ScramServer.verify", lambda *_: b"v=eA==")
    with pytest.raises(AuthenticationFailed, match="does not belong to the cluster"):
        log_in(world)


def test_the_connection_of_a_dropped_user_closes(world: RpcWorld) -> None:
    _, users = serve(world)
    connection = log_in(world)
    users.users = {}
    users.revision += 1
    world.loop.run_for(CHECK_S + 1)
    assert connection.closed
    ((_, error),) = world.handler.closed
    assert "was dropped" in str(error)


def test_out_of_protocol_messages_during_login_are_rejected(world: RpcWorld) -> None:
    """The cases include a user who sends a proof of the cluster secret, and messages sent before the previous
    one has had its response.
    """
    serve(world)
    hello = LocalIdentity("c1", "client")
    for kinds in ([Kind.PROOF], [Kind.LOGIN, Kind.LOGIN], [Kind.REQUEST], [Kind.WELCOME]):
        peer = world.dial_raw()
        shake = Handshake(hello, b"", "client", world.runtime("c").random, "ann")
        peer.transport.write(encode_head(Kind.HELLO, 0, HANDSHAKE_VERSION, 0, shake.hello))
        world.loop.run_for(1)
        frames = [encode_head(kind, 0, HANDSHAKE_VERSION, 0, Proof(b"n,,n=ann,r=x")) for kind in kinds]
        peer.transport.write(b"".join(frames))
        world.loop.run_for(1)
        assert peer.lost
    assert not world.handler.opened

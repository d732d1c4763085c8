"""Tests which users may log in with which mechanism, and when a login expires."""

from collections.abc import Coroutine, Iterator
from contextlib import suppress
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftlog.errors import AuthenticationFailed
from raftlog.net.network import compute_inline
from raftlog.security.audit import Audit
from raftlog.security.login import CHECK_S, DELAY_MAX_S, Attempt, Authenticator, Login, decode_plain
from raftlog.security.scram import HASHES, ScramClient, make_verifier
from raftlog.security.settings import SecurityConfig
from raftlog.security.users import User
from simulator.environment.loop import SimLoop

FEW = 4096


class Users:
    """An in-memory store of a cluster's users and security settings."""

    def __init__(self) -> None:
        self.settings = SecurityConfig()
        self.users: dict[str, User] = {}
        self.revision = 0

    def put(self, name: str, password: str) -> None:
        self.users[name] = User(
            name, {each: make_verifier(password, each, iterations=FEW) for each in HASHES}
        )
        self.revision += 1

    def drop(self, name: str) -> None:
        del self.users[name]
        self.revision += 1


class Connection:
    error: Exception | None = None

    def close(self, error: Exception | None = None) -> None:
        self.error = error


@pytest.fixture
def loop() -> Iterator[SimLoop]:
    loop = SimLoop(1)
    yield loop
    loop.close()


@pytest.fixture
def users() -> Users:
    users = Users()
    users.put("ann", "secret")
    return users


@pytest.fixture
def logins(users: Users, loop: SimLoop) -> Authenticator:
    return Authenticator(users, b"the cluster's", loop.wall_ms, compute_inline, Audit())


async def log_in(
    logins: Authenticator, mechanism: str, name: str, password: str, host: str = "10.0.0.7"
) -> Login:
    attempt = logins.begin(mechanism, host=host, is_encrypted=True)
    if mechanism == "PLAIN":
        await attempt.step(f"\0{name}\0{password}".encode())
    else:
        client = ScramClient(mechanism, name, password)
        client.check(await attempt.step(client.prove(await attempt.step(client.first()))))
    assert attempt.login is not None
    return attempt.login


@pytest.mark.parametrize("mechanism", [*HASHES, "PLAIN"])
def test_only_the_correct_password_logs_in(loop: SimLoop, logins: Authenticator, mechanism: str) -> None:
    login = loop.run_until_complete(log_in(logins, mechanism, "ann", "secret"))
    assert login.principal == "User:ann"
    for name, password in (("ann", "Secret"), ("bob", "secret"), ("ann", "")):
        with pytest.raises(AuthenticationFailed, match="wrong user or password"):
            loop.run_until_complete(log_in(logins, mechanism, name, password))


@pytest.mark.quick_cases("PLAIN")
@pytest.mark.parametrize("mechanism", [*HASHES, "PLAIN"])
def test_password_guessing_delays_the_response(loop: SimLoop, logins: Authenticator, mechanism: str) -> None:
    """The delay applies whether the next password is right or wrong."""

    async def fail(attempt: Attempt) -> None:
        if mechanism == "PLAIN":
            await attempt.step(b"\0ann\0wrong")
        client = ScramClient(mechanism, "ann", "wrong")
        await attempt.step(client.prove(await attempt.step(client.first())))

    async def guess(times: int) -> None:
        for _ in range(times):
            attempt = logins.begin(mechanism, host="10.0.0.7", is_encrypted=True)
            with pytest.raises(AuthenticationFailed) as failure:
                await fail(attempt)
            logins.failed("10.0.0.7", attempt, failure.value)

    def seconds(work: Coroutine[Any, Any, object]) -> float:
        began = loop.time()
        loop.run_until_complete(work)
        return loop.time() - began

    assert seconds(guess(3)) == 0
    assert seconds(log_in(logins, mechanism, "ann", "secret")) == 0, (
        "a few failed logins should not cause a delay"
    )
    seconds(guess(20))
    assert seconds(guess(1)) == DELAY_MAX_S
    assert seconds(log_in(logins, mechanism, "ann", "secret", "10.0.0.8")) == 0
    assert seconds(log_in(logins, mechanism, "ann", "secret")) == DELAY_MAX_S


def test_a_password_is_derived_once(loop: SimLoop, logins: Authenticator, users: Users) -> None:
    """The derived key is cached until the user's password changes."""
    loop.run_until_complete(log_in(logins, "PLAIN", "ann", "secret"))
    logins.compute = None  # type: ignore[misc, assignment]
    loop.run_until_complete(log_in(logins, "PLAIN", "ann", "secret"))
    logins.compute = compute_inline  # type: ignore[misc]
    users.put("ann", "other")
    with pytest.raises(AuthenticationFailed, match="wrong user or password"):
        loop.run_until_complete(log_in(logins, "PLAIN", "ann", "secret"))


def test_plain_mechanism_needs_tls(logins: Authenticator) -> None:
    assert "PLAIN" not in logins.mechanisms(is_encrypted=False)
    with pytest.raises(AuthenticationFailed, match="needs TLS"):
        logins.begin("PLAIN", host="10.0.0.7", is_encrypted=False)
    with pytest.raises(AuthenticationFailed, match="not one of SCRAM"):
        logins.begin("GSSAPI", host="10.0.0.7", is_encrypted=True)


def test_login_does_not_reveal_whether_a_user_exists(logins: Authenticator, users: Users) -> None:
    """An unknown user gets a stable fake salt, and the same iteration count as real users."""
    known, unknown = logins.find("ann", "SCRAM-SHA-256"), logins.find("bob", "SCRAM-SHA-256")
    assert known[1] == users.users["ann"].verifiers["SCRAM-SHA-256"]
    assert unknown == logins.find("bob", "SCRAM-SHA-256")
    assert unknown[1].salt != logins.find("eve", "SCRAM-SHA-256")[1].salt
    assert (unknown[1].iterations, len(unknown[1].salt)) == (known[1].iterations, len(known[1].salt))


def watch(loop: SimLoop, logins: Authenticator, login: Login) -> Connection:
    connection = Connection()

    async def begin() -> None:
        logins.watch(connection, login)

    loop.run_until_complete(begin())
    return connection


def test_login_is_valid_until_the_password_changes(
    loop: SimLoop, logins: Authenticator, users: Users
) -> None:
    login = loop.run_until_complete(log_in(logins, "PLAIN", "ann", "secret"))
    connection = watch(loop, logins, login)
    users.put("bob", "secret")
    loop.run_for(3 * CHECK_S)
    assert connection.error is None
    assert logins.lifetime_ms(login) == 0
    users.put("ann", "other")
    loop.run_for(CHECK_S)
    assert "the password of User:ann has changed" in str(connection.error)
    login = loop.run_until_complete(log_in(logins, "SCRAM-SHA-512", "ann", "other"))
    connection, gone = watch(loop, logins, login), watch(loop, logins, login)
    logins.forget(gone)
    users.drop("ann")
    loop.run_for(CHECK_S)
    assert "was dropped" in str(connection.error)
    assert gone.error is None


def test_a_token_expires(loop: SimLoop, logins: Authenticator) -> None:
    login = Login("ann", "OAUTHBEARER", expires_ms=loop.wall_ms() + 60_000)
    connection = watch(loop, logins, login)
    assert logins.lifetime_ms(login) == 60_000
    loop.run_for(59)
    assert connection.error is None
    loop.run_for(1 + CHECK_S)
    assert "has expired" in str(connection.error)


def test_setting_the_clock_back_does_not_extend_a_token(loop: SimLoop, logins: Authenticator) -> None:
    connection = watch(loop, logins, Login("ann", "OAUTHBEARER", expires_ms=loop.wall_ms() + 60_000))
    loop.adjust_clock("", jump_ms=-3_600_000)
    loop.run_for(59)
    assert connection.error is None
    loop.run_for(1 + CHECK_S)
    assert "has expired" in str(connection.error)


@pytest.mark.parser
@given(st.lists(st.sampled_from(["ann", "bob", "", "\0", "é"])).map("".join).map(str.encode) | st.binary())
def test_any_plain_message_is_parsed_or_rejected(message: bytes) -> None:
    with suppress(AuthenticationFailed):
        name, password = decode_plain(message)
        assert message in (f"{identity}\0{name}\0{password}".encode() for identity in ("", name))
        assert name

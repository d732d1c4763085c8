"""User logins, independent of the protocol and the SASL mechanism.

A connection starts an :class:`Attempt`, and feeds it the client's messages until it yields a :class:`Login`.
From then on, :class:`Authenticator` monitors whether the login is still valid. The connection is closed when
its user is dropped or gets a new password, and within CHECK_S after its token expires.
"""

import asyncio
import hmac
import math
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Protocol, TypeAlias

from raftlog.errors import AuthenticationFailed
from raftlog.security.audit import Audit
from raftlog.security.oauth import TokenVerifier, decode_token
from raftlog.security.scram import (
    HASHES,
    ITERATIONS,
    SALT_BYTES,
    ScramServer,
    password_matches,
    wrong_password,
)
from raftlog.security.settings import SecurityConfig
from raftlog.security.users import User, Verifier

PLAIN: Final = "PLAIN"
OAUTHBEARER: Final = "OAUTHBEARER"
CHECK_S: Final = 5.0
"""The interval at which existing logins are revalidated."""
_NAME_CHARS_MAX: Final = 100
"""The user name of a login attempt is unverified, so only this much of it is logged and remembered."""
_VERIFIED_PASSWORDS_MAX: Final = 10_000

USER_FREE_FAILURES: Final = 3
"""The number of failed logins by one user from one address that cause no delay."""
ADDRESS_FREE_FAILURES: Final = 30
"""The number of failed logins by all users from one address that cause no delay. It is high because many
clients may share an address.
"""
FIRST_DELAY_S: Final = 0.05
"""The delay of a login response once the number of failed logins first exceeds the number that is tolerated.
The delay doubles with each further failure.
"""
DELAY_MAX_S: Final = 1.0
FORGET_AFTER_S: Final = 300.0
"""Failures are forgotten after this long without a new one."""
REMEMBERED_MAX: Final = 10_000

_Key: TypeAlias = tuple[str, str | None]
"""The key of a failure counter: (address, user), or (address, None) for all users at that address."""


# Delays login responses after repeated failures, to slow down password guessing.
#
# Failures are counted per address, and per user at an address, so an attacker cannot slow down a user who
# connects from another address. Right and wrong passwords are delayed equally, because an early response
# would reveal the right one.


class FailedLogins:
    """Counts failed logins, and computes how long to delay the response to a login.

    Args:
        clock: a monotonic clock, in seconds.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._failures: dict[_Key, tuple[int, float]] = {}
        """The (count, time of the last failure) for each key, ordered from oldest to newest."""

    def delay_s(self, host: str, user: str) -> float:
        """Return how long to delay the response to a login by this user from this address."""
        user_excess = self._count((host, user)) - USER_FREE_FAILURES
        address_excess = self._count((host, None)) - ADDRESS_FREE_FAILURES
        excess = max(user_excess, address_excess)
        if excess <= 0:
            return 0.0

        doublings = min(excess - 1, 10)  # The limit keeps the power from overflowing a float.
        return min(FIRST_DELAY_S * 2.0**doublings, DELAY_MAX_S)

    def failed(self, host: str, user: str) -> None:
        """Record a failed login."""
        for key in ((host, user), (host, None)):
            count = self._count(key) + 1
            # Remove the key first, so that it moves to the end, and the oldest keys are dropped first.
            self._failures.pop(key, None)
            self._failures[key] = count, self._clock()
        while len(self._failures) > REMEMBERED_MAX:
            del self._failures[next(iter(self._failures))]

    def succeeded(self, host: str, user: str) -> None:
        """Forget this user's failures at this address after a successful login.

        The address's own count is kept. Otherwise an attacker with one valid password could reset it, and
        guess other passwords at full speed.
        """
        self._failures.pop((host, user), None)

    def _count(self, key: _Key) -> int:
        count, last_failure_s = self._failures.get(key, (0, 0.0))
        return count if self._clock() - last_failure_s < FORGET_AFTER_S else 0


class Users(Protocol):
    """A view of the cluster's current users and security settings."""

    @property
    def settings(self) -> SecurityConfig: ...

    @property
    def users(self) -> Mapping[str, User]:
        """The users, by name."""

    @property
    def revision(self) -> int:
        """A number that changes whenever the users or the settings change."""


class Connection(Protocol):
    """A connection whose client has logged in."""

    def close(self, error: Exception | None = None) -> None:
        """Close the connection immediately."""


@dataclass(frozen=True, slots=True)
class Login:
    """A successful login.

    Attributes:
        name: the user's name.
        mechanism: the SCRAM mechanism whose verifier checked the password, or OAUTHBEARER.
        verifier: the verifier that checked the password, or None for a token login.
        expires_ms: when the token expires, in ms since the epoch.
    """

    name: str
    mechanism: str
    verifier: Verifier | None = None
    expires_ms: int | None = None

    @property
    def principal(self) -> str:
        """The user's principal, as it is written in ACLs."""
        return f"User:{self.name}"


class Authenticator:
    """Verifies logins, and closes connections whose login is no longer valid.

    Args:
        users: the cluster's users and security settings.
        secret: the cluster's secret.
        wall_ms: the wall clock.
        compute: runs CPU-heavy or blocking work off the event loop.
        audit: the audit log, which records failed logins.
    """

    def __init__(
        self,
        users: Users,
        secret: bytes,
        wall_ms: Callable[[], int],
        compute: Callable[[Callable[[], Any]], Awaitable[Any]],
        audit: Audit,
    ) -> None:
        self._audit: Final = audit
        self._failures: Final = FailedLogins(lambda: asyncio.get_running_loop().time())
        self.users: Final = users
        self.wall_ms: Final = wall_ms
        self.compute: Final = compute
        self.tokens: Final = TokenVerifier(wall_ms, compute)
        self._secret: Final = secret

        self._logins_by_connection: dict[Connection, tuple[Login, float]] = {}
        """Maps each logged-in connection to (its login, a deadline on the event loop's clock). The deadline
        makes a token expire on time even if the wall clock is set back.
        """
        self._timer: asyncio.TimerHandle | None = None
        # This is the revision of the users against which the logins were last checked.
        self._checked_users_revision = -1
        # Verifying a password is slow, so an HMAC of each one that has matched is remembered.
        self._verified_password_hmacs: set[bytes] = set()
        self._password_check_lock = asyncio.Lock()
        # This caches the parameters of the real users' verifiers, with the revision of the users that they
        # come from. An unknown user gets a fake verifier with such parameters.
        self._verifier_parameters_cache: tuple[int, dict[str | None, list[tuple[str, int, int]]]] = (-1, {})

    def mechanisms(self, *, is_encrypted: bool) -> tuple[str, ...]:
        """Return the SASL mechanisms that are offered on a connection with or without TLS."""
        if not is_encrypted:
            return tuple(HASHES)
        has_tokens = self.users.settings.oauth_keys is not None
        return (*HASHES, PLAIN, OAUTHBEARER) if has_tokens else (*HASHES, PLAIN)

    def begin(self, mechanism: str, *, host: str, is_encrypted: bool) -> Attempt:
        """Begin a login.

        Args:
            mechanism: the SASL mechanism that the client has chosen.
            host: the client's address.
            is_encrypted: whether the connection uses TLS.

        Raises:
            AuthenticationFailed: the mechanism is not offered on this connection.
        """
        offered = self.mechanisms(is_encrypted=is_encrypted)
        if mechanism not in offered:
            # PLAIN and OAUTHBEARER send the secret itself, so they are offered only with TLS.
            reason = f"is not one of {', '.join(offered)}"
            if mechanism in (PLAIN, OAUTHBEARER) and not is_encrypted:
                reason = "needs TLS"
            elif mechanism == OAUTHBEARER:
                reason = "needs the setting oauth_keys"
            raise AuthenticationFailed(f"SASL mechanism {mechanism[:40]!r} {reason}")

        exchange: _Exchange
        if mechanism == PLAIN:
            exchange = _Plain(self)
        elif mechanism == OAUTHBEARER:
            exchange = _Token(self)
        else:
            exchange = _Scram(self, mechanism)
        return Attempt(self, exchange, mechanism, host)

    def failed(self, host: str, attempt: Attempt | None, error: AuthenticationFailed) -> None:
        """Record that a client at this address failed to log in."""
        user = mechanism = ""
        if attempt is not None:
            user = attempt.name[:_NAME_CHARS_MAX]
            mechanism = attempt.mechanism
        self._audit.login_failed(host, user, mechanism, str(error))
        if attempt is not None:
            self._failures.failed(host, user)

    async def wait_after_failures(self, attempt: Attempt) -> None:
        """Delay the outcome of a login, if there have been recent failures for its user or address."""
        delay_s = self._failures.delay_s(attempt.host, attempt.name[:_NAME_CHARS_MAX])
        if delay_s:
            await asyncio.sleep(delay_s)

    def succeeded(self, attempt: Attempt) -> None:
        """Forget the user's earlier failed logins from this address."""
        self._failures.succeeded(attempt.host, attempt.name[:_NAME_CHARS_MAX])

    def find(self, name: str, mechanism: str | None = None) -> tuple[str, Verifier]:
        """Return a SCRAM mechanism and the user's verifier for it. If ``mechanism`` is None, use any that the
        user has.

        An unknown user gets a fake verifier that matches no password. It is the same on every call, and
        resembles a real user's verifier, so that salts, iteration counts and timing do not reveal which users
        exist.
        """
        # The fake verifier is computed for known users too, so that both cases take the same time.
        seed = hmac.digest(self._secret, f"raftlog unknown user {mechanism} {name}".encode(), "sha512")
        templates = self._verifier_templates.get(mechanism)
        if not templates:
            templates = [(mechanism or next(iter(HASHES)), ITERATIONS, SALT_BYTES)]
        fake_mechanism, iterations, salt_bytes = templates[int.from_bytes(seed[-4:]) % len(templates)]
        fake = fake_mechanism, Verifier(iterations, seed[:salt_bytes], stored_key=b"", server_key=b"")

        user = self.users.users.get(name)
        if user is None or not user.verifiers:
            return fake
        if mechanism is None:
            return next(iter(user.verifiers.items()))
        verifier = user.verifiers.get(mechanism)
        return fake if verifier is None else (mechanism, verifier)

    async def password_matches(self, password: str, mechanism: str, verifier: Verifier) -> bool:
        """Return whether the password matches the verifier.

        Matches are cached, so that many clients can reconnect at once. Other passwords are checked one at a
        time, so that guessing cannot occupy more than one CPU.
        """
        cache_key = hmac.digest(self._secret, verifier.stored_key + password.encode(), "sha256")
        if cache_key in self._verified_password_hmacs:
            return True

        async with self._password_check_lock:
            matches: bool = await self.compute(partial(password_matches, password, mechanism, verifier))
        if matches:
            if len(self._verified_password_hmacs) >= _VERIFIED_PASSWORDS_MAX:
                self._verified_password_hmacs.clear()
            self._verified_password_hmacs.add(cache_key)
        return matches

    @property
    def _verifier_templates(self) -> dict[str | None, list[tuple[str, int, int]]]:
        """The parameters of the real users' password verifiers. An unknown user gets a fake verifier with
        such parameters, so that clients cannot tell which users exist.

        The result maps each SCRAM mechanism to a list of (mechanism, iterations, salt length). The list under
        the key None has one item per user, and serves when any mechanism is acceptable.
        """
        cached_revision, templates = self._verifier_parameters_cache
        if cached_revision == self.users.revision:
            return templates

        templates = {}
        for user in self.users.users.values():
            rows = [
                (mechanism, verifier.iterations, len(verifier.salt))
                for mechanism, verifier in user.verifiers.items()
            ]
            templates.setdefault(None, []).extend(rows[:1])
            for mechanism, iterations, salt_bytes in rows:
                templates.setdefault(mechanism, []).append((mechanism, iterations, salt_bytes))
        self._verifier_parameters_cache = self.users.revision, templates
        return templates

    # -- whether a login still counts ------------------------------------------------------------------------

    def watch(self, connection: Connection, login: Login) -> None:
        """Watch a connection, and close it once its login is no longer valid.

        A later login on the same connection replaces the previous one. A token's expiry is checked against
        both the wall clock and the event loop's monotonic clock, so setting the wall clock back does not
        extend it.
        """
        lifetime_ms = self.lifetime_ms(login)
        left_s = lifetime_ms / 1000 if lifetime_ms else math.inf
        self._logins_by_connection[connection] = login, asyncio.get_running_loop().time() + left_s
        if self._timer is None:
            self._start_timer()

    def forget(self, connection: Connection) -> None:
        """Stop watching a connection that has closed."""
        self._logins_by_connection.pop(connection, None)

    def refusal(self, login: Login, ends: float = math.inf) -> AuthenticationFailed | None:
        """Return an error that says why a login is no longer valid, or None if it is still valid.

        ``ends`` is the time on the event loop's clock at which a token login expires, regardless of the wall
        clock.
        """
        is_over = asyncio.get_running_loop().time() >= ends
        if login.expires_ms is not None and (is_over or login.expires_ms <= self.wall_ms()):
            return AuthenticationFailed(f"the token of {login.principal} has expired")
        if login.verifier is not None:
            user = self.users.users.get(login.name)
            if user is None:
                return AuthenticationFailed(f"{login.principal} was dropped")
            if user.verifiers.get(login.mechanism) != login.verifier:
                return AuthenticationFailed(f"the password of {login.principal} has changed")
        return None

    def lifetime_ms(self, login: Login | None) -> int:
        """Return the milliseconds until a login's token expires. Return 0 if there is no token, because a
        password login does not expire.
        """
        if login is None or login.expires_ms is None:
            return 0
        return max(login.expires_ms - self.wall_ms(), 1)

    def _start_timer(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(CHECK_S, self._check)

    def metadata_applied(self) -> None:
        """Close the connections of users who were dropped or whose password changed.

        This must be called synchronously when newer metadata is applied, because a new user with the same
        name may have different permissions.
        """
        if self._logins_by_connection and self.users.revision != self._checked_users_revision:
            self._close_invalid_logins()

    def _check(self) -> None:
        self._timer = None
        self._close_invalid_logins()
        if self._logins_by_connection:
            self._start_timer()

    def _close_invalid_logins(self) -> None:
        revision = self.users.revision
        is_changed = revision != self._checked_users_revision
        self._checked_users_revision = revision

        for connection, (login, ends) in list(self._logins_by_connection.items()):
            if is_changed or login.expires_ms is not None:
                error = self.refusal(login, ends)
                if error is not None:
                    connection.close(error)

    def close(self) -> None:
        """Stop watching all connections."""
        if self._timer is not None:
            self._timer.cancel()
        self._logins_by_connection.clear()


class Attempt:
    """One client's attempt to log in.

    Attributes:
        mechanism: the SASL mechanism that the client has chosen.
        host: the client's address.
        login: the result, which is None until the attempt has succeeded.
    """

    def __init__(self, authenticator: Authenticator, exchange: _Exchange, mechanism: str, host: str) -> None:
        self._authenticator = authenticator
        self._exchange = exchange
        self.mechanism = mechanism
        self.host = host
        self.login: Login | None = None

    @property
    def name(self) -> str:
        """The user name that the client claims, or "" if it is not known yet. It is unverified until the
        login succeeds.
        """
        return self._exchange.name

    async def step(self, message: bytes) -> bytes:
        """Process the client's next message, and return the response.

        Raises:
            AuthenticationFailed: the login has failed, and the attempt cannot continue.
        """
        authenticator = self._authenticator
        try:
            response, login = await self._exchange.step(message)
        except AuthenticationFailed:
            await authenticator.wait_after_failures(self)
            raise

        if login is not None:
            # A successful login is delayed too, because an early response would reveal the right password.
            await authenticator.wait_after_failures(self)
            if (refusal := authenticator.refusal(login)) is not None:
                raise refusal  # The user changed, or the token expired, during the login.
            authenticator.succeeded(self)
        self.login = login
        return response


class _Exchange(Protocol):
    """The server's side of the message exchange of one SASL mechanism."""

    name: str
    """The user name that the client claims, or "" if it is not known yet."""

    async def step(self, message: bytes) -> tuple[bytes, Login | None]:
        """Process a client message. Return the response, and the login if this was the final step."""


class _Scram:
    def __init__(self, authenticator: Authenticator, mechanism: str) -> None:
        self._mechanism = mechanism

        def find_verifier(name: str) -> Verifier:
            _, verifier = authenticator.find(name, mechanism)
            return verifier

        self._server = ScramServer(mechanism, find_verifier)
        self.name = ""

    async def step(self, message: bytes) -> tuple[bytes, Login | None]:
        server = self._server
        if not self.name:
            response = server.challenge(message)
            self.name = server.name
            return response, None
        response = server.verify(message)
        return response, Login(server.name, self._mechanism, server.verifier)


class _Plain:
    def __init__(self, authenticator: Authenticator) -> None:
        self._authenticator = authenticator
        self.name = ""

    async def step(self, message: bytes) -> tuple[bytes, Login | None]:
        authenticator = self._authenticator
        self.name, password = decode_plain(message)
        mechanism, verifier = authenticator.find(self.name)
        if not await authenticator.password_matches(password, mechanism, verifier):
            raise wrong_password()
        return b"", Login(self.name, mechanism, verifier)


class _Token:
    def __init__(self, authenticator: Authenticator) -> None:
        self._authenticator = authenticator
        self.name = ""

    async def step(self, message: bytes) -> tuple[bytes, Login | None]:
        authenticator = self._authenticator
        token, authorization_id = decode_token(message)
        self.name, expires_ms = await authenticator.tokens.check(token, authenticator.users.settings)
        if authorization_id not in ("", self.name):
            raise AuthenticationFailed(
                "OAUTHBEARER: the authorization id must be empty or match the token's user"
            )
        return b"", Login(self.name, OAUTHBEARER, expires_ms=expires_ms)


def decode_plain(message: bytes) -> tuple[str, str]:
    """Return the user name and password from a SASL PLAIN message (RFC 4616).

    Raises:
        AuthenticationFailed: the message is malformed, or asks to act as another user.
    """
    try:
        identity, name, password = message.decode().split("\0")
    except ValueError:  # This includes UnicodeDecodeError.
        raise AuthenticationFailed(
            "PLAIN: expected a message of the form [identity] NUL user NUL password"
        ) from None
    if not name or identity not in ("", name):
        raise AuthenticationFailed(
            "PLAIN: the user name is required, and the authorization id must be empty or match it"
        )
    return name, password

"""The credentials with which a native client logs in."""

from collections.abc import Awaitable, Callable
from typing import Any, Protocol

import msgspec

from raftlog.errors import AuthenticationFailed, ConfigError
from raftlog.security.scram import HASHES, ScramClient


class Credentials(msgspec.Struct, frozen=True):
    """A user's password or token. Instances can be pickled, and their ``repr`` shows no secrets."""

    user: str = ""
    """The user name. It is empty when a token is used, because the token names the user."""
    password: str = ""
    token: Any = None
    """The token as a string, or a function that returns one and is called for each connection."""
    authority: bytes | None = None
    """The CA certificates that the client trusts (PEM), or None to use this machine's trust store."""
    server_name: str = ""
    """The name that the brokers' certificates must have. If it is empty, the host being connected to is
    used.
    """

    def __repr__(self) -> str:
        return f"Credentials(user={self.user!r}, …)"

    @property
    def needs_tls(self) -> bool:
        """Whether the login requires TLS. A token login does, because the token is sent in clear text."""
        return self.token is not None

    def begin(self, mechanism: str) -> ClientLogin:
        """Begin a login with the mechanism that the broker has requested.

        Raises:
            AuthenticationFailed: these credentials cannot be used with that mechanism.
        """
        if mechanism == "OAUTHBEARER" and self.token is not None:
            return _TokenLogin(self.token)
        if mechanism not in HASHES or self.token is not None:
            raise AuthenticationFailed(
                f"the broker requires a login by {mechanism!r}, which this client's credentials do not "
                "support"
            )
        return ScramClient(mechanism, self.user, self.password)

    async def renew(self, compute: Callable[[Callable[[], Any]], Awaitable[Any]]) -> Credentials:
        """Return the credentials for a new connection, calling the token function if there is one.

        Raises:
            AuthenticationFailed: the token function raised an exception, or did not return a string.
        """
        if not callable(self.token):
            return self
        try:
            token = await compute(self.token)
        except Exception as error:
            raise AuthenticationFailed(f"the token function raised {type(error).__name__}") from error
        if not isinstance(token, str):
            raise AuthenticationFailed(f"the token function must return a string, got {type(token).__name__}")
        return msgspec.structs.replace(self, token=token)


class ClientLogin(Protocol):
    """The client's side of one login."""

    def first(self) -> bytes:
        """Return the client's first message."""

    def prove(self, challenge: bytes) -> bytes:
        """Return the response to the broker's challenge. This may take tens of milliseconds.

        Raises:
            AuthenticationFailed: the challenge is invalid.
        """

    def check(self, answer: bytes) -> None:
        """Verify the broker's final message.

        Raises:
            AuthenticationFailed: the message does not prove that the broker belongs to the cluster.
        """


class _TokenLogin:
    """The client's side of an OAUTHBEARER login, which consists of a single message."""

    def __init__(self, token: str) -> None:
        self._token = token

    def first(self) -> bytes:
        from raftlog.security.oauth import encode_token  # Imported lazily, because it loads an HTTP client.

        return encode_token(self._token)

    def prove(self, challenge: bytes) -> bytes:
        raise AuthenticationFailed("the broker sent an unexpected challenge after the token")

    def check(self, answer: bytes) -> None:
        """Do nothing, because the broker's TLS certificate has already proved its identity."""


def check_credentials(user: object, password: object, token: object) -> None:
    """Validate the login arguments, which must be either a token, or a user and a password. Raise ConfigError
    otherwise.
    """
    if token is not None:
        if user is not None or password is not None:
            raise ConfigError("a token already names its user: give either token=, or user= and password=")
        if not callable(token) and not (isinstance(token, str) and token):
            raise ConfigError("token= must be a non-empty string, or a function that returns one")
        return
    for name, value in (("user", user), ("password", password)):
        if not isinstance(value, str) or not value:
            raise ConfigError(f"to log in, give user= and password=, or token=: the {name} is missing")
        try:
            value.encode()
        except UnicodeEncodeError:
            raise ConfigError(f"the {name} contains characters that cannot be encoded as UTF-8") from None

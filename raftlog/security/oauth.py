"""Token logins (SASL OAUTHBEARER, RFC 7628), with a JWT that an identity provider has signed.

The verification keys come only from the file or URL in the ``oauth_keys`` setting. URLs inside a token are
ignored, redirects are not followed, and proxies are not used.
"""

from __future__ import annotations

import asyncio
import json
import logging
import urllib.request
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, NoReturn

from raftlog.errors import AuthenticationFailed, ConfigError
from raftlog.security.acl_syntax import parse_user
from raftlog.security.verifying_context import verifying_context
from raftlog.util.visible import redact_address, redact_error

if TYPE_CHECKING:
    from jwt import PyJWK

    from raftlog.security.settings import SecurityConfig

logger = logging.getLogger("raftlog.security")

ALGORITHMS: Final = {
    "RSA": ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512"],
    "EC": ["ES256", "ES384", "ES512"],
    "OKP": ["EdDSA"],
}
"""The allowed signature algorithms for each key type. Symmetric keys are excluded, because a party that can
verify a token with one could also forge tokens.
"""
KEYS_RELOAD_MS: Final = 300_000
"""The keys are reloaded when they are older than this."""
UNKNOWN_KEY_RELOAD_MS: Final = 10_000
"""A token that is signed with an unknown key triggers a reload of the verification keys, but at most once in
this interval.
"""
TIMEOUT_S: Final = 3.0
KEYS_BYTES_MAX: Final = 1 << 20


class Key(NamedTuple):
    """A public key that verifies tokens."""

    key_id: str | None
    jwk: dict[str, Any]
    """The key as it stands in the JSON Web Key Set."""
    algorithms: list[str]
    """The signature algorithms that are allowed with this key."""


def encode_token(token: str) -> bytes:
    """Return the OAUTHBEARER message with which a client presents this token."""
    return f"n,,\1auth=Bearer {token}\1\1".encode()


def decode_token(message: bytes) -> tuple[str, str]:
    """Parse an OAUTHBEARER message into (token, authorization id). An empty authorization id means the
    token's own user.

    Raises:
        AuthenticationFailed: the message is malformed.
    """
    try:
        # The message has the form "n,[a=identity],\x01key=value\x01...\x01\x01", so its last two parts are
        # empty.
        header, *pairs, last, end = message.decode().split("\1")
        binding, identity, rest = header.split(",")
    except ValueError:  # This includes UnicodeDecodeError.
        raise AuthenticationFailed(
            "OAUTHBEARER: the message is invalid: expected a GS2 header and key=value pairs, as in RFC 7628"
        ) from None

    values = dict(pair.split("=", 1) for pair in pairs if "=" in pair)
    scheme, _, token = values.get("auth", "").partition(" ")
    # The flags "n" and "y" both mean that no channel binding is used.
    is_well_formed = (
        binding in ("n", "y") and identity[:2] in ("", "a=") and not rest and not last and not end
    )
    if not is_well_formed or scheme.lower() != "bearer" or not token:
        raise AuthenticationFailed(
            "OAUTHBEARER: the message is invalid: expected a GS2 header without channel binding, and "
            "auth=Bearer TOKEN, as in RFC 7628"
        )
    # The header escapes commas and equals signs in the identity.
    return token, identity[2:].replace("=2C", ",").replace("=3D", "=")


class TokenVerifier:
    """Verifies tokens according to the cluster's security settings.

    Args:
        wall_ms: the wall clock.
        compute: runs CPU-heavy or blocking work off the event loop.
    """

    def __init__(
        self, wall_ms: Callable[[], int], compute: Callable[[Callable[[], Any]], Awaitable[Any]]
    ) -> None:
        self._wall_ms = wall_ms
        self._compute = compute
        self._source = ""
        self._keys: list[Key] = []
        self._keys_loaded_ms = 0
        self._reload_lock = asyncio.Lock()

    async def check(self, token: str, settings: SecurityConfig) -> tuple[str, int]:
        """Verify a token, and return its user name and its expiry time in ms since the epoch.

        Raises:
            AuthenticationFailed: the token is invalid, or its key cannot be found.
        """
        key_id = await self._compute(partial(read_key_id, token))
        keys = await self._find(key_id, settings.oauth_keys or "")
        user_and_expiry: tuple[str, int] = await self._compute(partial(read_claims, token, keys, settings))
        return user_and_expiry

    async def _find(self, key_id: str | None, source: str) -> list[Key]:
        async with self._reload_lock:
            age_ms = abs(self._wall_ms() - self._keys_loaded_ms)
            is_stale = age_ms > KEYS_RELOAD_MS
            may_lack_new_key = not find_keys(self._keys, key_id) and age_ms > UNKNOWN_KEY_RELOAD_MS
            if is_stale or may_lack_new_key or source != self._source:
                await self._read(source)
        keys = find_keys(self._keys, key_id)
        if not keys:
            raise AuthenticationFailed("the token is not accepted: it was signed with an unknown key")
        return keys

    async def _read(self, source: str) -> None:
        if source != self._source:
            self._source = source
            self._keys = []
        self._keys_loaded_ms = self._wall_ms()
        try:
            self._keys = await self._compute(partial(read_keys, source))
        except (OSError, ValueError) as error:
            logger.warning(
                "oauth_keys=%s cannot be read, so the previous keys stay in use: %s",
                redact_address(source),
                redact_error(error, source),
            )


def read_key_id(token: str) -> str | None:
    """Return the key id from a token's unverified header, or None if it has none.

    Raises:
        AuthenticationFailed: the token is malformed.
    """
    import jwt  # Imported lazily, because the import is slow.

    try:
        return jwt.get_unverified_header(token).get("kid")
    except jwt.PyJWTError as error:
        raise AuthenticationFailed(f"the token is not accepted: {error}") from None


def find_keys(keys: Sequence[Key], key_id: str | None) -> list[Key]:
    """Return the keys that may have signed a token with this key id.

    The id is optional in both keys and tokens (RFC 7515, section 4.1.4; RFC 7517, section 4.5), so ``key_id``
    may be None.
    """
    if key_id is None and len(keys) == 1:
        return [*keys]
    return [key for key in keys if key.key_id == key_id] or [key for key in keys if key.key_id is None]


def _bind_to_algorithm(key: Key, token: str) -> PyJWK:
    """Return PyJWT's form of the key, which verifies with one algorithm only.

    An RSA key that names no algorithm allows several, so the token's header chooses among the allowed ones.
    """
    import jwt

    algorithm = jwt.get_unverified_header(token).get("alg")
    if algorithm not in key.algorithms:
        raise jwt.InvalidAlgorithmError("its signature algorithm is not allowed with this key")
    return jwt.PyJWK(key.jwk, algorithm)


def read_claims(token: str, keys: Sequence[Key], settings: SecurityConfig) -> tuple[str, int]:
    """Verify a token against the keys, and return its user name and its expiry time in ms since the epoch.

    One of the keys must have signed the token. A token with an audience is valid only for that audience (RFC
    7519, section 4.1.3), so it is rejected unless it matches ``oauth_audience``.
    """
    import jwt

    # Try each key in turn. If none of them verifies the token, the error is that of the last one.
    *others, key = keys
    for other in others:
        try:
            return read_claims(token, [other], settings)
        except AuthenticationFailed:
            continue

    required = ["exp"] if settings.oauth_audience is None else ["exp", "aud"]
    # PyJWT's check that "sub" is a string is turned off. Only the claim with the user name matters, which may
    # be another one, and is validated below.
    try:
        claims = jwt.decode(
            token,
            _bind_to_algorithm(key, token),
            algorithms=key.algorithms,
            audience=settings.oauth_audience,
            issuer=settings.oauth_issuer,
            leeway=settings.oauth_clock_skew_s,
            options={"require": required, "verify_sub": False},
        )
        expires_s = int(claims["exp"]) + settings.oauth_clock_skew_s
    except (jwt.PyJWTError, ArithmeticError, TypeError, ValueError) as error:
        raise AuthenticationFailed(f"the token is not accepted: {error}") from None

    user = claims.get(settings.oauth_user_claim)
    try:
        return parse_user(user or ""), int(expires_s * 1000)
    except ConfigError as error:
        claim = settings.oauth_user_claim
        raise AuthenticationFailed(
            f"the claim {claim!r} of the token is not a valid user name: {error.message}"
        ) from None


def read_keys(source: str) -> list[Key]:
    """Read the signature keys from a JSON Web Key Set in a file or at a URL.

    Encryption keys (``use``, ``key_ops``) are skipped, and a key's ``alg`` restricts its algorithms (RFC
    7517, section 4).

    Raises:
        OSError: the source cannot be read.
        ValueError: the source is not a valid key set (RFC 7517).
    """
    if source.startswith(("https:", "http:")):
        with _opener().open(source, timeout=TIMEOUT_S) as response:
            data = response.read(KEYS_BYTES_MAX + 1)
    else:
        with open(source, "rb") as file:
            data = file.read(KEYS_BYTES_MAX + 1)
    if len(data) > KEYS_BYTES_MAX:
        raise ValueError(f"the JSON Web Key Set is too large: the limit is {KEYS_BYTES_MAX} bytes")

    try:
        keys = json.loads(data)["keys"]
        signing = [
            entry for entry in keys if entry.get("use", "sig") == "sig" and "verify" in _operations(entry)
        ]
        usable_keys = [key for entry in signing for key in _read_key(entry)]
    except (AttributeError, TypeError, KeyError) as error:
        raise ValueError(f"the content is not a valid JSON Web Key Set: {error!r}") from error
    if not usable_keys:
        raise ValueError("the JSON Web Key Set has no supported key for verifying signatures")
    return usable_keys


def _operations(key: dict[str, Any]) -> list[str]:
    return key.get("key_ops") or ["verify"]


def _read_key(data: dict[str, Any]) -> Iterator[Key]:
    """Yield the parsed key, or nothing if its type or algorithm is not supported."""
    from jwt import PyJWK, PyJWKError

    algorithms = ALGORITHMS.get(data["kty"], [])
    if "alg" in data:
        algorithms = [algorithm for algorithm in algorithms if algorithm == data["alg"]]
    if algorithms:
        try:
            PyJWK(data)
        except PyJWKError as error:
            logger.warning("oauth_keys: key %r cannot be used: %s", data.get("kid"), error)
        else:
            yield Key(data.get("kid"), data, algorithms)


class _NoRedirects(urllib.request.HTTPRedirectHandler):
    def redirect_request(self, *request: Any) -> NoReturn:
        raise OSError("the URL redirects elsewhere: set oauth_keys to the final URL")


def _opener() -> urllib.request.OpenerDirector:
    https = urllib.request.HTTPSHandler(context=verifying_context())
    return urllib.request.build_opener(urllib.request.ProxyHandler({}), https, _NoRedirects)

"""Recognizes the exceptions that suggest an unreachable or overloaded service, whichever library raised them.

Libraries have no common base class for such errors. ``requests.ConnectionError`` is not Python's
``ConnectionError``, and an SDK wraps the errors of its HTTP client in classes of its own. This module imports
none of those libraries, and instead looks at class names and status codes along the whole chain of causes.

Rejected credentials count too, because an expired key or an exhausted quota fails every call that reaches the
service, whatever its record.

A *refusal* is a network failure after which the service has certainly done nothing: a connection that was
never established, a 429 or a 503. A timeout, a broken connection or a 500 may have been caused by the record.

A false positive only makes a worker more patient, so the patterns are generous.

The patterns cover requests, httpx, aiohttp, urllib3, botocore, gRPC, the SDKs that are built on them, and the
usual database drivers.
"""

from __future__ import annotations

import errno
import re
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final

from raftlog.client.work.retry_later import RetryLater
from raftlog.client.work.runner import chain_of

_CLASS_NAMES: Final = re.compile(
    r"""
    [Cc]onnect | Timeout | Unavailable | Throttl | RateLimit
    | NetworkError | ProxyError | SSLError | gaierror
    | RemoteProtocolError | IncompleteRead | ClientPayloadError  # the connection was closed too early
    | MaxRetryError
    | OperationalError  # the class that PEP 249 assigns to a database that cannot be reached
    | InterfaceError  # psycopg2, asyncpg and PyMySQL raise this for a connection that is already closed
    """,
    re.VERBOSE,
)
_REFUSAL_NAMES: Final = re.compile(
    r"""
    ConnectionRefused | gaierror | ConnectError | ConnectTimeout | ConnectionTimeout | NewConnectionError
    | ClientConnector | EndpointConnectionError | CannotConnectNow | TooManyConnections
    | ServiceUnavailable | TooManyRequests | Throttl | RateLimit
    """,
    re.VERBOSE,
)
_REFUSAL_TEXTS: Final = re.compile(
    r"connection refused|connection failed|connection to server .* failed|(could not|can't|cannot) connect",
    re.IGNORECASE,
)
"""Database drivers raise the same class whether a connection was broken or never established."""
_ERRNOS: Final = frozenset(
    {errno.ENETDOWN, errno.ENETUNREACH, errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.EADDRNOTAVAIL}
)
"""The network errors for which Python raises a plain OSError."""
_GRPC_STATUSES: Final = {
    "UNAUTHENTICATED": 401,
    "PERMISSION_DENIED": 403,
    "RESOURCE_EXHAUSTED": 429,
    "UNAVAILABLE": 503,
    "DEADLINE_EXCEEDED": 504,
}
_AWS_STATUSES: Final = {"Throttl": 429, "ExpiredToken": 401, "AccessDenied": 403}
_STATUS_ATTRIBUTES: Final = ("status_code", "status", "http_status_code", "code")


def is_network_failure(error: BaseException) -> bool:
    """Return whether an exception, or any of its causes, looks like the failure of a network or a service."""
    return any(map(_looks_like_network, chain_of(error)))


def refusal_delay_s(error: BaseException) -> float | None:
    """Return None unless the exception is a refusal. Otherwise return the seconds that its ``Retry-After``
    asks for, or 0 if it has none.
    """
    if not any(map(_looks_like_refusal, chain := list(chain_of(error)))):
        return None
    asked = next(filter(None, map(_retry_after, chain)), None)
    return 0.0 if asked is None else RetryLater(asked).delay


def _looks_like_network(error: BaseException) -> bool:
    if _has_name(error, _CLASS_NAMES) or _has_name(error, _REFUSAL_NAMES):
        return True
    status = _status_of(error)
    return _is_unreachable(error) or status in (401, 402, 403, 407, 408, 429) or 500 <= status <= 599


def _looks_like_refusal(error: BaseException) -> bool:
    if _has_name(error, _REFUSAL_NAMES) or _is_unreachable(error) or _status_of(error) in (429, 503):
        return True
    with suppress(Exception):  # a user's __str__ may raise anything
        return _has_name(error, _CLASS_NAMES) and bool(_REFUSAL_TEXTS.search(str(error)[:500]))
    return False


def _is_unreachable(error: BaseException) -> bool:
    return isinstance(error, OSError) and error.errno in _ERRNOS


def _has_name(error: BaseException, names: re.Pattern[str]) -> bool:
    kind: type = type(error)
    return _class_has_name(kind, names)


@lru_cache(maxsize=512)
def _class_has_name(kind: type, names: re.Pattern[str]) -> bool:
    return any(names.search(each.__name__) for each in kind.__mro__)


def _status_of(error: BaseException) -> int:
    """Return the HTTP status, or its equivalent, of an exception or of its response, or 0 if it has none."""
    with suppress(Exception):  # the properties of a user's exception may raise anything
        own = _status_in(error)
        return own if 400 <= own <= 599 else _status_in(getattr(error, "response", None))
    return 0


def _status_in(holder: Any) -> int:
    # botocore's responses are dicts. AWS reports some temporary errors, such as throttling, with status 400,
    # so check the error code first.
    if isinstance(holder, dict):
        code = holder.get("Error", {}).get("Code", "")
        status = holder.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
        return int(next((each for name, each in _AWS_STATUSES.items() if name in code), status))
    for name in _STATUS_ATTRIBUTES:
        if isinstance(status := getattr(holder, name, None), int):
            return status
    is_grpc = any(each.__name__ == "RpcError" for each in type(holder).__mro__)
    return _GRPC_STATUSES.get(holder.code().name, 0) if is_grpc else 0


def _retry_after(error: BaseException) -> Any:
    """Return the value of the header ``Retry-After`` in an exception or in its response, or None."""
    with suppress(Exception):  # the properties of a user's exception may raise anything
        response = getattr(error, "response", None)
        if isinstance(response, dict):
            headers = response["ResponseMetadata"]["HTTPHeaders"]
        else:
            headers = getattr(error, "headers", None) or getattr(response, "headers", {})
        return next((value for name, value in headers.items() if name.lower() == "retry-after"), None)
    return None

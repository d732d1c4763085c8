"""Recognizes the exceptions that suggest an unreachable or overloaded service, whichever library raised them.

Libraries have no common base class for such errors. ``requests.ConnectionError`` is not Python's
``ConnectionError``, and an SDK wraps the errors of its HTTP client in classes of its own. This module imports
none of those libraries, and instead looks at class names and status codes along the whole chain of causes.

Rejected credentials count too, because an expired key or an exhausted quota fails every call that reaches the
service, whatever its record.

A false positive only makes the failure policy more patient, so the patterns are generous.

The patterns cover requests, httpx, aiohttp, urllib3, botocore, gRPC, the SDKs that are built on them, and the
usual database drivers.
"""

from __future__ import annotations

import errno
import re
from functools import lru_cache
from typing import Any, Final

from raftlog.client.work.runner import chain_of

_CLASS_NAMES: Final = re.compile(
    r"""
    [Cc]onnect | Timeout | Unavailable | Throttl | RateLimit
    | NetworkError | ProxyError | SSLError | gaierror
    | RemoteProtocolError | IncompleteRead | ClientPayloadError  # the connection was closed too early
    | MaxRetryError
    | OperationalError  # the class that PEP 249 assigns to a database that cannot be reached
    """,
    re.VERBOSE,
)
_ERRNOS: Final = frozenset(
    {errno.ENETDOWN, errno.ENETUNREACH, errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.EADDRNOTAVAIL}
)
"""The network errors for which Python raises a plain OSError."""
_GRPC_CODES: Final = frozenset(
    {"UNAVAILABLE", "DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED", "UNAUTHENTICATED", "PERMISSION_DENIED"}
)
_AWS_CODES: Final = re.compile("Throttl|ExpiredToken|AccessDenied")
_STATUS_ATTRIBUTES: Final = ("status_code", "status", "http_status_code", "code")


def is_network_failure(error: BaseException) -> bool:
    """Return whether an exception, or any of its causes, looks like the failure of a network or a service."""
    return any(map(_looks_like_network, chain_of(error)))


def _looks_like_network(error: BaseException) -> bool:
    kind: type = type(error)
    if _has_network_name(kind):
        return True
    try:
        if isinstance(error, OSError) and error.errno in _ERRNOS:
            return True
        return _says_unavailable(error) or _says_unavailable(getattr(error, "response", None))
    except Exception:  # noqa: BLE001  the properties of a user's exception may raise anything
        return False


@lru_cache(maxsize=256)
def _has_network_name(kind: type) -> bool:
    return any(_CLASS_NAMES.search(each.__name__) for each in kind.__mro__)


def _says_unavailable(holder: Any) -> bool:
    """Return whether an exception or an HTTP response has a status code that indicates a failure of the
    service.
    """
    # botocore's responses are dicts. AWS reports some temporary errors, such as throttling, with status 400,
    # so check the error code too.
    if isinstance(holder, dict):
        status = holder.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
        return _is_service_fault(status) or bool(_AWS_CODES.search(holder.get("Error", {}).get("Code", "")))
    for name in _STATUS_ATTRIBUTES:
        if isinstance(status := getattr(holder, name, None), int):
            return _is_service_fault(status)
    is_grpc = any(each.__name__ == "RpcError" for each in type(holder).__mro__)
    return is_grpc and holder.code().name in _GRPC_CODES


def _is_service_fault(status: int) -> bool:
    return status in (401, 402, 403, 407, 408, 429) or 500 <= status <= 599

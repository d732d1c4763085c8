"""Interprets the error responses of object stores.

The obstore library has exception classes for some HTTP statuses, and reports the rest only as text. The
meaning of a status differs between stores and requests, so the error code in the response takes precedence if
there is one.
"""

from __future__ import annotations

import re
from typing import Final

from obstore.exceptions import (
    AlreadyExistsError,
    InvalidPathError,
    PermissionDeniedError,
    UnauthenticatedError,
    UnknownConfigurationKeyError,
)

from raftlog.errors import ArchiveRefused, ArchiveUnavailable, RaftlogError
from raftlog.util.visible import redact_error

CONFLICT: Final = 409
RANGE_NOT_SATISFIABLE: Final = 416

_PERMANENT_ERRORS: Final = (
    PermissionDeniedError,
    UnauthenticatedError,
    UnknownConfigurationKeyError,
    InvalidPathError,
    RuntimeError,  # Raised, for example, for a feature that a setting has disabled.
)
_NO_BUCKET: Final = ("NoSuchBucket", "The specified bucket does not exist", "ContainerNotFound")
_NOT_PERMITTED: Final = re.compile(r"AccessDenied|BlobImmutableDueTo\w+|AuthorizationPermissionMismatch")
"""Error codes that mean "permission denied" even if the HTTP status does not, as in the response to a bulk
delete.
"""
_COLD_TIER_CODES: Final = ("InvalidObjectState", "BlobArchived")
"""Error codes for an object in a cold tier such as Glacier, from which it must be restored before it can be
read.
"""
_EXPIRED_CODES: Final = ("ExpiredToken", "TokenRefreshRequired")
"""S3's error codes for temporary credentials that have expired. They come with status 400."""
_WANTS_CHECKSUM: Final = re.compile(r"\b400\b.*(Content-MD5|x-amz-checksum)", re.DOTALL)
_STATUS: Final = re.compile(r"status(?: code)?:? (\d{3})\b")
_XML_ERROR: Final = re.compile(r"<Code>([^<]*)</Code>\s*<Message>([^<]*)</Message>")
_ROLE_URLS: Final = ("/latest/api/token", "/latest/meta-data/", "/metadata/identity/", "/computeMetadata/")
"""The URL paths at which obstore requests the machine's role when the environment has no credentials."""

_REASON_CHARS_MAX: Final = 300


def status_of(error: BaseException) -> int | None:
    """Return the HTTP status of the response, or None if there was no response."""
    match = _STATUS.search(_error_text(error))
    return int(match[1]) if match else None


def is_already_exists_error(error: BaseException) -> bool:
    """Return whether the response to a conditional write proves that the object exists.

    Status 409 alone does not: Azure uses it for an existing object, but S3 uses it to ask for a retry.
    """
    is_certain = status_of(error) != CONFLICT or "BlobAlreadyExists" in _error_text(error)
    return isinstance(error, AlreadyExistsError) and is_certain


def is_checksum_required_error(error: BaseException) -> bool:
    """Return whether S3 rejected an upload for lacking a checksum, which buckets with Object Lock require."""
    return _WANTS_CHECKSUM.search(_error_text(error)) is not None


def is_missing_bucket_error(error: BaseException) -> bool:
    """Return whether the error means that the whole bucket is missing, and not just the object."""
    return any(code in _error_text(error) for code in _NO_BUCKET)


def translate_error(bucket_url: str, name: str, error: Exception) -> RaftlogError:
    """Convert an obstore exception into one of the errors of :mod:`raftlog.archive.bucket`."""
    text = _error_text(error)
    location = f"{bucket_url}/{name}"
    if is_missing_bucket_error(error):
        return ArchiveRefused(f"{bucket_url}: there is no such bucket")
    if any(code in text for code in _COLD_TIER_CODES):
        return ArchiveRefused(
            f"{location}: {_reason(error)}",
            hint="a life-cycle rule has moved the object to an archive tier: disable the rule, and "
            "restore the objects that it moved",
            is_in_cold_tier=True,
        )
    if any(code in text for code in _EXPIRED_CODES):
        return ArchiveRefused(
            f"{location}: the credentials have expired, and keys from environment variables are never "
            f"renewed ({_reason(error)})",
            hint="give the nodes a cloud role or keys that do not expire, and restart Ray on them",
        )
    if isinstance(error, _PERMANENT_ERRORS) or _NOT_PERMITTED.search(text):
        return ArchiveRefused(f"{location}: {_reason(error)}")
    is_certain = status_of(error) == CONFLICT  # A conflict guarantees that nothing was written.
    return ArchiveUnavailable(f"{location}: {_reason(error)}", indeterminate=not is_certain)


def _error_text(error: BaseException) -> str:
    return str(error).partition("\n\nDebug source")[0]


def _reason(error: BaseException) -> str:
    """Return the error text from obstore and the store, without the rest of the response or debugging
    output.
    """
    text = _error_text(error)
    if any(url in text for url in _ROLE_URLS):
        return "there are no credentials in the environment, and this machine has no role that provides any"

    first_line, _, _ = text.partition("\n")
    without_body = first_line.partition("<?xml")[0].partition("<Error>")[0]
    summary = redact_error(without_body).rstrip(" :")[:_REASON_CHARS_MAX]

    response = _XML_ERROR.search(text)
    if response is None:
        return summary or type(error).__name__
    code, message = response.groups()
    return f"{summary}: {code}: {message[:_REASON_CHARS_MAX]}"

"""What an object store's answer means for an archive.

The library has exceptions for some statuses, and puts the rest into words. A status does not mean the same
for all stores and requests, so what counts is the code in the answer, where there is one.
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
from raftlog.telemetry.visible import shown_error

CONFLICT: Final = 409
BEHIND_THE_END: Final = 416

_REFUSALS: Final = (
    PermissionDeniedError,
    UnauthenticatedError,
    UnknownConfigurationKeyError,
    InvalidPathError,
    RuntimeError,  # such as that for what a setting has switched off
)
_NO_BUCKET: Final = ("NoSuchBucket", "The specified bucket does not exist", "ContainerNotFound")
_NOT_PERMITTED: Final = re.compile(r"AccessDenied|BlobImmutableDueTo\w+|AuthorizationPermissionMismatch")
"""Codes within an answer whose own status says something else, such as that of a removal of many objects."""
_FILED_AWAY: Final = ("InvalidObjectState", "BlobArchived")
"""The object is in a tier such as Glacier, from which it would have to be restored before it can be read."""
_WANTS_CHECKSUM: Final = re.compile(r"\b400\b.*(Content-MD5|x-amz-checksum)", re.DOTALL)
_STATUS: Final = re.compile(r"status(?: code)?:? (\d{3})\b")
_ANSWER: Final = re.compile(r"<Code>([^<]*)</Code>\s*<Message>([^<]*)</Message>")
_ROLE_URLS: Final = ("/latest/api/token", "/latest/meta-data/", "/metadata/identity/", "/computeMetadata/")
"""Where the library asks for the role of a machine when the environment has no credentials."""


def status_of(error: BaseException) -> int | None:
    """HTTP status of the answer; None: there was none."""
    found = _STATUS.search(_words(error))
    return int(found[1]) if found else None


def says_exists(error: BaseException) -> bool:
    """Whether the answer to a conditional write says for sure that there is such an object. Azure does so
    with the status with which S3 asks to upload again."""
    is_certain = status_of(error) != CONFLICT or "BlobAlreadyExists" in _words(error)
    return isinstance(error, AlreadyExistsError) and is_certain


def wants_checksum(error: BaseException) -> bool:
    """Whether S3 takes an upload only with a checksum, because objects of this bucket are locked."""
    return _WANTS_CHECKSUM.search(_words(error)) is not None


def says_no_bucket(error: BaseException) -> bool:
    """Whether not the object is missing, but all of the bucket."""
    return any(code in _words(error) for code in _NO_BUCKET)


def explain(bucket_url: str, name: str, error: Exception) -> RaftlogError:
    """What the library has raised, as an error of :mod:`raftlog.archive.bucket`."""
    words, place = _words(error), f"{bucket_url}/{name}"
    if says_no_bucket(error):
        return ArchiveRefused(f"{bucket_url}: there is no such bucket")
    if any(code in words for code in _FILED_AWAY):
        return ArchiveRefused(
            f"{place}: {_reason(error)}",
            hint="a life-cycle rule has moved it to an archive tier: end the rule, and restore what it moved",
        )
    if isinstance(error, _REFUSALS) or _NOT_PERMITTED.search(words):
        return ArchiveRefused(f"{place}: {_reason(error)}")
    is_certain = status_of(error) == CONFLICT  # nothing was written
    return ArchiveUnavailable(f"{place}: {_reason(error)}", indeterminate=not is_certain)


def _words(error: BaseException) -> str:
    return str(error).partition("\n\nDebug source")[0]


def _reason(error: BaseException) -> str:
    """What the library and the store say, without the rest of the answer and debugging output."""
    text = _words(error)
    if any(url in text for url in _ROLE_URLS):
        return "there are no credentials: neither in the environment nor as a role of this machine"
    said = shown_error(text.partition("\n")[0].partition("<?xml")[0].partition("<Error>")[0]).rstrip(" :")[
        :300
    ]
    answer = _ANSWER.search(text)
    return f"{said}: {answer[1]}: {answer[2][:300]}" if answer else said or type(error).__name__

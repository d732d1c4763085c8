"""Stores an archive in S3, Google Cloud Storage, Azure, or a store that is compatible with one of them.

The obstore library runs its own threads, and retries reads, listings and ordinary writes by itself. It must
not retry a conditional create. If the first response was lost, the retry reports that the object exists, but
not who created it.

Reads have an idle timeout instead of a total timeout, so a slow transfer succeeds as long as bytes keep
arriving. An interrupted read resumes where it stopped. For upload timeouts, see
:class:`BandwidthEstimator`.

Credentials come from the usual places on the node: environment variables, or the role of the machine or
service account.
"""

import asyncio
import contextlib
import os
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from typing import Any, Final
from urllib.parse import unquote, urlsplit

import obstore
from obstore.exceptions import (
    AlreadyExistsError,
    BaseError,
    InvalidPathError,
    PermissionDeniedError,
    UnauthenticatedError,
    UnknownConfigurationKeyError,
)
from obstore.store import AzureStore, GCSStore, S3Store

from raftlog.archive.bucket import ListedObject
from raftlog.errors import ArchiveRefused, ArchiveUnavailable, ConfigError, RaftlogError
from raftlog.record.frame import Buffer
from raftlog.util.visible import redact_address, redact_error

_KINDS: Final[dict[str, Any]] = {"s3": S3Store, "gs": GCSStore, "az": AzureStore}
_READ_IDLE_TIMEOUT: Final = "30s"
"""The idle timeout: a read is abandoned after this long without receiving a byte."""
_NO_LIMIT: Final = "1day"
_BACKOFF: Final = {"init_backoff": timedelta(seconds=0.5), "base": 3, "max_backoff": timedelta(seconds=8)}
"""The retry backoff. A store that throttles requests gets two per second at first, and fewer after that."""
_READING: Final = {"retry_timeout": timedelta(seconds=20), "max_retries": 6, "backoff": _BACKOFF}
_WRITING: Final = {"retry_timeout": timedelta(minutes=10), "max_retries": 3, "backoff": _BACKOFF}
"""The retry policy for uploads. The timeout is long because one part of a multipart upload can take minutes.
It stays below the 15 minutes for which S3 accepts a signed request.
"""
_CHECKSUM: Final = {"checksum_algorithm": "SHA256"}
_PART_BYTES: Final = 8 << 20
"""Objects larger than this are uploaded in parts of this size, several at a time."""
_PARTS_MAX: Final = 12
_CHUNK_BYTES: Final = 256 << 10
"""Small buffers are joined up to this size before they are sent. Responses are read in chunks of this
size.
"""
_LIST_PAGE_SIZE: Final = 1000
_CONCURRENT_DELETES: Final = 16
_CONFLICT_BACKOFFS_S: Final = (0.1, 0.2, 0.4, 0.8, 1.6)
"""The backoff delays between attempts to create an object while another client writes or deletes the same
name.
"""
_PROBE_TIMEOUT_S: Final = 10.0

RESPONSE_TIMEOUT_S: Final = 30.0
_INITIAL_BYTES_PER_S: Final = 100_000
"""The bandwidth that timeouts assume before any upload has been measured."""
_SAFETY_FACTOR: Final = 4
"""The safety factor for timeouts. Other uploads may start in the meantime and share the bandwidth."""
_MIN_MEASURED_BYTES: Final = 1 << 20
"""Smaller uploads measure latency rather than bandwidth, so they do not update the estimate."""
_IN_FLIGHT_S: Final = 10.0
"""The target time for sending the parts of an upload that are in flight together. The target sets how many
parts are sent in parallel, and so limits the data to resend if a connection breaks.
"""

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


# Estimates how long an upload may take.
#
# The obstore library reports no progress until an upload has finished. The kernel closes a connection on
# which nothing gets through. The remaining failure is a store that has received everything but never
# responds. It is detected with a timeout, which is based on the bandwidth of earlier uploads.


class BandwidthEstimator:
    """Estimates upload bandwidth, to choose timeouts and the number of parallel parts.

    Args:
        response_timeout_s: How many seconds to allow for the response after the last byte has been sent.
    """

    def __init__(self, response_timeout_s: float = RESPONSE_TIMEOUT_S) -> None:
        self._response_timeout_s = response_timeout_s
        self._worst_case_bytes_per_s = float(_INITIAL_BYTES_PER_S)
        self._measured_bytes_per_s = _INITIAL_BYTES_PER_S * 1000.0

    def timeout_s(self, size: int) -> float:
        """Return the timeout in seconds for an upload of ``size`` bytes."""
        return self._response_timeout_s + size / self._worst_case_bytes_per_s

    def parts(self, part_bytes: int, max_parts: int) -> int:
        """Return how many parts of an upload to send in parallel."""
        parts_in_time = int(self._measured_bytes_per_s * _IN_FLIGHT_S / part_bytes)
        return min(max(parts_in_time, 1), max_parts)

    def record_upload(self, size: int, seconds: float) -> None:
        """Update the estimate after a successful upload."""
        if size >= _MIN_MEASURED_BYTES:
            self._measured_bytes_per_s = size / max(seconds, 1e-3)
            self._worst_case_bytes_per_s = min(
                self._measured_bytes_per_s / _SAFETY_FACTOR, _INITIAL_BYTES_PER_S
            )

    def record_timeout(self) -> None:
        """Record that an upload timed out although the store is reachable. Each call lengthens the timeout,
        so that an upload eventually succeeds.
        """
        self._measured_bytes_per_s = 0.0
        self._worst_case_bytes_per_s /= _SAFETY_FACTOR


class ObjectStoreBucket:
    """A Bucket backed by a cloud object store.

    Args:
        url: The folder's URL, such as ``s3://bucket/folder``.

    Raises:
        ConfigError: The obstore library does not understand the URL or a setting in the environment.
    """

    def __init__(self, url: str) -> None:
        self._url = url.rstrip("/")
        self._bandwidth = BandwidthEstimator()
        self.keeps_versions = False  # Updated after uploads. Google Cloud Storage does not reveal this.
        try:
            self._open(_settings(url))
        except (BaseError, ValueError) as error:
            why = translate_error(self._url, "", error).message
            raise ConfigError(f"cannot open archive={redact_address(url)!r}: {why}") from error

    def _open(self, settings: dict[str, Any]) -> None:
        parts = urlsplit(self._url)
        folder = unquote(parts.path).strip("/") or None
        self._settings = settings

        def store(retry: dict[str, Any], **more: str) -> Any:
            config = settings | {"timeout": _NO_LIMIT} | more
            return _KINDS[parts.scheme](parts.netloc, prefix=folder, config=config, retry_config=retry)

        self._store = store(_READING, read_timeout=_READ_IDLE_TIMEOUT)
        self._writer = store(_WRITING)
        self._store_without_retries = store({"max_retries": 0})

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._url,)

    @property
    def url(self) -> str:
        return self._url

    # -- writing ---------------------------------------------------------------------------------------------

    async def create(self, name: str, data: Buffer) -> None:
        """Create an object, or raise FileExistsError if it exists.

        obstore must not retry this by itself: after a lost response, the retry would find the object without
        knowing who created it.
        """
        data = _as_immutable(data)

        def send() -> Awaitable[Any]:
            return obstore.put_async(
                self._store_without_retries, name, data, mode="create", use_multipart=False
            )

        with self._translating_errors(name, FileExistsError):
            for pause_s in (*_CONFLICT_BACKOFFS_S, None):
                try:
                    await self._upload(name, len(data), send)
                    break
                except AlreadyExistsError as error:
                    # AlreadyExistsError does not prove that the object exists: obstore also raises it for
                    # S3's status 409, which only means that another client is writing or deleting the name.
                    # ``is_already_exists_error`` is True only if the response is proof. Otherwise look for
                    # the object, and retry if it is absent, until the pause of None marks the last attempt.
                    if is_already_exists_error(error) or await self._exists(name):
                        raise FileExistsError(f"{self._url}/{name}") from error
                    if pause_s is None:
                        raise
                    await asyncio.sleep(pause_s)

    async def put(self, name: str, *parts: Buffer) -> None:
        size = sum(map(len, parts))

        def send() -> Awaitable[Any]:
            # Pass an iterator: obstore sends its items as they are, but copies each part of a single buffer
            # twice.
            return obstore.put_async(
                self._writer,
                name,
                _join_small_buffers(parts),
                use_multipart=size > _PART_BYTES,
                chunk_size=_PART_BYTES,
                max_concurrency=self._bandwidth.parts(_PART_BYTES, _PARTS_MAX),
            )

        with self._translating_errors(name):
            await self._upload(name, size, send)

    async def _upload(self, name: str, size: int, send: Callable[[], Awaitable[Any]]) -> None:
        """Upload an object by calling ``send``. If the store requires checksums, enable them and retry.

        Raises:
            ArchiveUnavailable: The upload timed out.
            Exception: Any error that the obstore library raises.
        """
        settings = self._settings
        began_s = time.monotonic()
        timeout_s = self._bandwidth.timeout_s(size)
        try:
            async with asyncio.timeout(timeout_s) as limit:
                result = await send()
        except TimeoutError:
            if not limit.expired():
                raise
            # If the store responds to other requests, the upload was only slow, which the next timeout must
            # allow for.
            if await self._is_reachable():
                self._bandwidth.record_timeout()
            text = f"{self._url}/{name}: no response within {timeout_s:.0f} s to an upload of {size:,} bytes"
            raise ArchiveUnavailable(text, indeterminate=True) from None
        except Exception as error:  # Catch every class. Anything but a request for a checksum is re-raised.
            if not is_checksum_required_error(error) or _CHECKSUM.keys() <= settings.keys():
                raise
            # Enable checksums, unless a concurrent upload has already replaced the settings to do so.
            if settings is self._settings:
                self._open(settings | _CHECKSUM)
            await self._upload(name, size, send)
            return

        self._bandwidth.record_upload(size, time.monotonic() - began_s)
        # A version id in the response shows that the bucket keeps old versions. Google's store always sends
        # one.
        if not self._url.startswith("gs:") and result["version"] not in (None, "null"):
            self.keeps_versions = True

    async def _is_reachable(self) -> bool:
        """Return whether the store responds at all, even if only with an error."""
        try:
            async with asyncio.timeout(_PROBE_TIMEOUT_S):
                await obstore.head_async(self._store_without_retries, "cuts")
        except FileNotFoundError:
            return True
        except (BaseError, TimeoutError) as error:
            return status_of(error) is not None
        return True

    async def _exists(self, name: str) -> bool:
        try:
            await obstore.head_async(self._store, name)
        except FileNotFoundError:
            return False
        return True

    async def remove(self, names: Sequence[str]) -> None:
        if not names:
            return
        with self._translating_errors(names[0]):
            try:
                await obstore.delete_async(self._store, list(names))
            except FileNotFoundError as error:
                # S3 treats deleting a missing object as success. With other stores it aborts the bulk delete
                # and may leave objects behind, so delete them one by one.
                if is_missing_bucket_error(error):
                    raise
                for start in range(0, len(names), _CONCURRENT_DELETES):
                    await asyncio.gather(*map(self._remove, names[start : start + _CONCURRENT_DELETES]))

    async def _remove(self, name: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            await obstore.delete_async(self._store, name)

    # -- reading ---------------------------------------------------------------------------------------------

    async def read(self, name: str, start: int = 0, size: int | None = None) -> Buffer:
        """Read ``size`` bytes of an object from ``start``, or all remaining ones. An interrupted read resumes
        where it stopped, as long as each attempt receives something.
        """
        position = start
        end = None if size is None else start + size
        e_tag = None
        pieces: list[bytes] = []
        while end is None or position < end:
            position_before_attempt = position
            try:
                response = await obstore.get_async(
                    self._store, name, options=_range_options(position, end, e_tag)
                )
                # If the read is resumed, the ETag ensures that the rest comes from the same object.
                _, end = response.range
                e_tag = response.meta["e_tag"]
                stream = aiter(response.stream(_CHUNK_BYTES))
                while position < end:
                    pieces.append(bytes(await anext(stream)))
                    position += len(pieces[-1])
            except FileNotFoundError as error:
                if is_missing_bucket_error(error):
                    raise translate_error(self._url, name, error) from error
                raise FileNotFoundError(f"{self._url}/{name}") from error
            except Exception as error:  # Catch every class, so that a read that made progress is resumed.
                # The range begins beyond the end of the object, so there is nothing more to read.
                if status_of(error) == RANGE_NOT_SATISFIABLE:
                    break
                if position == position_before_attempt:
                    raise translate_error(self._url, name, error) from error
        return pieces[0] if len(pieces) == 1 else b"".join(pieces)

    async def list(self, folder: str, after: str = "") -> AsyncIterator[Sequence[ListedObject]]:
        parts = aiter(
            obstore.list(self._store, folder or None, offset=after or None, chunk_size=_LIST_PAGE_SIZE)
        )
        while True:
            with self._translating_errors(folder):
                part = await anext(parts, None)
            if part is None:
                return
            yield [
                ListedObject(item["path"], item["size"], int(item["last_modified"].timestamp() * 1000))
                for item in part
            ]

    @contextmanager
    def _translating_errors(self, name: str, expected: type[Exception] = RaftlogError) -> Iterator[None]:
        """Translate obstore's exceptions into the errors of :mod:`raftlog.archive.bucket`. Exceptions of type
        ``expected`` pass through unchanged.
        """
        try:
            yield
        except RaftlogError, expected:
            raise
        except Exception as error:  # BaseError is not enough: a panic in obstore does not derive from it.
            raise translate_error(self._url, name, error) from error


def _settings(url: str) -> dict[str, Any]:
    """Return the obstore settings for a URL. Over TLS, S3 payloads are left unsigned, because computing their
    SHA-256 takes as long as the rest of the upload.
    """
    is_signed = "AWS_UNSIGNED_PAYLOAD" in os.environ or os.environ.get("AWS_ALLOW_HTTP", "false") != "false"
    return {} if is_signed or not url.startswith("s3:") else {"unsigned_payload": True}


def _range_options(at: int, end: int | None, e_tag: str | None) -> Any:
    """Return the request options for reading bytes ``at`` to ``end`` of an object, provided that its ETag has
    not changed.
    """
    options: dict[str, Any] = {"if_match": e_tag} if e_tag else {}
    if end is not None:
        options["range"] = at, end
    elif at:
        options["range"] = {"offset": at}
    return options


def _join_small_buffers(parts: Sequence[Buffer]) -> Iterator[Buffer]:
    """Yield the same bytes with small buffers joined, so that obstore's overhead per buffer is negligible."""
    small: list[Buffer] = []
    size = 0
    for part in parts:
        if size and size + len(part) > _CHUNK_BYTES:
            yield small[0] if len(small) == 1 else b"".join(small)
            small = []
            size = 0
        small.append(part)
        size += len(part)
    yield small[0] if len(small) == 1 else b"".join(small)


def _as_immutable(data: Buffer) -> Buffer:
    """Return ``data`` if it is immutable, and a copy otherwise, because obstore reads it from other
    threads.
    """
    is_final = isinstance(data, bytes) or (isinstance(data, memoryview) and data.readonly)
    return data if is_final else bytes(data)


# Interprets the error responses of object stores.
#
# The obstore library has exception classes for some HTTP statuses, and reports the rest only as text. The
# meaning of a status differs between stores and requests, so the error code in the response takes precedence
# if there is one.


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

"""An archive in S3, Google Cloud Storage, Azure, or a store that speaks the protocol of one of them.

The library retries reads, listings and ordinary writes by itself, and has threads of its own. It must not
repeat a create: if the first answer was lost, the second says that the object exists, which is true, but not
whose it is.

Whatever flows, arrives: silence is limited, and not the time of a request. A read that breaks off goes on
where it was. For uploads see :mod:`raftlog.archive.pace`.

Credentials come from where programs on this node usually find them: environment variables, or the role of the
machine or service account.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import os
import sys
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from typing import Any, Final
from urllib.parse import unquote, urlsplit

import obstore
from obstore.exceptions import AlreadyExistsError, BaseError
from obstore.store import AzureStore, GCSStore, S3Store

from raftlog.archive.bucket import Found
from raftlog.archive.pace import Pace
from raftlog.archive.store_errors import (
    BEHIND_THE_END,
    explain,
    says_exists,
    says_no_bucket,
    status_of,
    wants_checksum,
)
from raftlog.errors import ArchiveUnavailable, ConfigError, RaftlogError
from raftlog.record.frame import Buffer
from raftlog.telemetry.visible import shown_address

_KINDS: Final[dict[str, Any]] = {"s3": S3Store, "gs": GCSStore, "az": AzureStore}
_SILENCE: Final = "30s"
"""After so long without a byte an answer is not expected any more."""
_NO_LIMIT: Final = "1day"
_BACKOFF: Final = {"init_backoff": timedelta(seconds=0.5), "base": 3, "max_backoff": timedelta(seconds=8)}
"""A store that asks to slow down gets two requests a second at first, and then fewer."""
_READING: Final = {"retry_timeout": timedelta(seconds=20), "max_retries": 6, "backoff": _BACKOFF}
_WRITING: Final = {"retry_timeout": timedelta(minutes=10), "max_retries": 3, "backoff": _BACKOFF}
"""A part that has been under way for minutes is worth another try. S3 takes its signature for 15 minutes."""
_CHECKSUM: Final = {"checksum_algorithm": "SHA256"}
_PART_BYTES: Final = 8 << 20
"""Larger objects are sent in parts of this size, several at a time."""
_PARTS_MAX: Final = 12
_PIECE_BYTES: Final = 256 << 10
"""Smaller buffers are joined before they are sent, and so much of an answer is taken at a time."""
_LISTED: Final = 1000
_REMOVED_AT_ONCE: Final = 16
_CONFLICT_PAUSES_S: Final = (0.1, 0.2, 0.4, 0.8, 1.6)
"""Between uploads of an object at whose name somebody else writes or removes."""
_QUESTION_S: Final = 10.0
_ENDING_S: Final = 1.0


class ObjectStoreBucket:
    """Args:
        url: such as ``s3://bucket/folder``.

    Raises:
        ConfigError: the URL, or a setting in the environment, is none that the library understands.
    """

    def __init__(self, url: str) -> None:
        self._url = url.rstrip("/")
        self._pace = Pace()
        self.keeps_versions = False  # Google does not tell
        try:
            self._open(_settings(url))
        except (BaseError, ValueError) as error:
            why = explain(self._url, "", error).message
            raise ConfigError(f"archive={shown_address(url)!r}: {why}") from error

    def _open(self, settings: dict[str, Any]) -> None:
        parts = urlsplit(self._url)
        self._settings, folder = settings, unquote(parts.path).strip("/") or None

        def store(retry: dict[str, Any], **more: str) -> Any:
            config = settings | {"timeout": _NO_LIMIT} | more
            return _KINDS[parts.scheme](parts.netloc, prefix=folder, config=config, retry_config=retry)

        self._store = store(_READING, read_timeout=_SILENCE)
        self._writer = store(_WRITING)
        self._once = store({"max_retries": 0})

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._url,)

    @property
    def url(self) -> str:
        return self._url

    # -- writing ---------------------------------------------------------------------------------------------

    async def create(self, name: str, data: Buffer) -> None:
        data = _owned(data)

        def send() -> Awaitable[Any]:
            return obstore.put_async(self._once, name, data, mode="create", use_multipart=False)

        with self._explaining(name, FileExistsError):
            for pause_s in (*_CONFLICT_PAUSES_S, None):
                try:
                    await self._upload(name, len(data), send)
                    break
                except AlreadyExistsError as error:
                    if says_exists(error) or await self._exists(name):
                        raise FileExistsError(f"{self._url}/{name}") from error
                    if pause_s is None:
                        raise
                    await asyncio.sleep(pause_s)

    async def put(self, name: str, *parts: Buffer) -> None:
        size = sum(map(len, parts))

        def send() -> Awaitable[Any]:
            # The library copies each part of a buffer twice. Those of an iterator it sends as they are.
            return obstore.put_async(
                self._writer,
                name,
                _joined(parts),
                use_multipart=size > _PART_BYTES,
                chunk_size=_PART_BYTES,
                max_concurrency=self._pace.parts(_PART_BYTES, _PARTS_MAX),
            )

        with self._explaining(name):
            await self._upload(name, size, send)

    async def _upload(self, name: str, size: int, send: Callable[[], Awaitable[Any]]) -> None:
        """Send an object, with a checksum if the store insists.

        Raises:
            ArchiveUnavailable: it takes too long.
            Exception: what the library raises.
        """
        settings, began_s, limit_s = self._settings, time.monotonic(), self._pace.limit_s(size)
        try:
            async with asyncio.timeout(limit_s) as limit:
                result = await send()
        except TimeoutError:
            if not limit.expired():
                raise
            if await self._answers():
                self._pace.was_late()
            text = f"{self._url}/{name}: no answer within {limit_s:.0f} s to {size:,} bytes"
            raise ArchiveUnavailable(text, indeterminate=True) from None
        except Exception as error:  # of any class: it is looked at, and raised again
            if not wants_checksum(error) or _CHECKSUM.keys() <= settings.keys():
                raise
            if settings is self._settings:  # else another upload has been told meanwhile
                self._open(settings | _CHECKSUM)
            await self._upload(name, size, send)
            return
        self._pace.arrived(size, time.monotonic() - began_s)
        if not self._url.startswith("gs:") and result["version"] not in (None, "null"):
            self.keeps_versions = True

    async def _answers(self) -> bool:
        """Whether the store answers anything at all."""
        try:
            async with asyncio.timeout(_QUESTION_S):
                await obstore.head_async(self._once, "cuts")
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
        with self._explaining(names[0]):
            try:
                await obstore.delete_async(self._store, list(names))
            except FileNotFoundError as error:
                # S3 takes an absent object for removed. With others it ends the call, and some may be left.
                if says_no_bucket(error):
                    raise
                for start in range(0, len(names), _REMOVED_AT_ONCE):
                    await asyncio.gather(*map(self._remove, names[start : start + _REMOVED_AT_ONCE]))

    async def _remove(self, name: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            await obstore.delete_async(self._store, name)

    # -- reading ---------------------------------------------------------------------------------------------

    async def read(self, name: str, start: int = 0, size: int | None = None) -> Buffer:
        at, end, e_tag = start, None if size is None else start + size, None
        pieces: list[bytes] = []
        while end is None or at < end:
            before = at
            try:
                found = await obstore.get_async(self._store, name, options=_part(at, end, e_tag))
                end, e_tag = found.range[1], found.meta["e_tag"]
                stream = aiter(found.stream(_PIECE_BYTES))
                while at < end:
                    pieces.append(bytes(await anext(stream)))
                    at += len(pieces[-1])
            except FileNotFoundError as error:
                if says_no_bucket(error):
                    raise explain(self._url, name, error) from error
                raise FileNotFoundError(f"{self._url}/{name}") from error
            except Exception as error:  # of any class: whatever has come by now is kept
                if status_of(error) == BEHIND_THE_END:
                    break
                if at == before:
                    raise explain(self._url, name, error) from error
        return pieces[0] if len(pieces) == 1 else b"".join(pieces)

    async def list(self, folder: str, after: str = "") -> AsyncIterator[Sequence[Found]]:
        parts = aiter(obstore.list(self._store, folder or None, offset=after or None, chunk_size=_LISTED))
        while True:
            with self._explaining(folder):
                part = await anext(parts, None)
            if part is None:
                return
            yield [
                Found(each["path"], each["size"], int(each["last_modified"].timestamp() * 1000))
                for each in part
            ]

    @contextmanager
    def _explaining(self, name: str, expected: type[Exception] = RaftlogError) -> Iterator[None]:
        """Turn what the library raises into errors of :mod:`raftlog.archive.bucket`, but for the expected."""
        try:
            yield
        except (RaftlogError, expected):
            raise
        except Exception as error:  # not all are BaseErrors: a panic of the library is none
            raise explain(self._url, name, error) from error


def _settings(url: str) -> dict[str, Any]:
    """With TLS, a signature need not cover what is uploaded: its SHA-256 takes as long as the rest."""
    is_signed = "AWS_UNSIGNED_PAYLOAD" in os.environ or os.environ.get("AWS_ALLOW_HTTP", "false") != "false"
    return {} if is_signed or not url.startswith("s3:") else {"unsigned_payload": True}


def _part(at: int, end: int | None, e_tag: str | None) -> Any:
    """Options of a request for the bytes from ``at`` to ``end`` of an object, if it is still the same."""
    options: dict[str, Any] = {"if_match": e_tag} if e_tag else {}
    if end is not None:
        options["range"] = at, end
    elif at:
        options["range"] = {"offset": at}
    return options


def _joined(parts: Sequence[Buffer]) -> Iterator[Buffer]:
    """The same bytes in pieces that are large enough for the library's cost of each not to matter."""
    small: list[Buffer] = []
    size = 0
    for part in parts:
        if size and size + len(part) > _PIECE_BYTES:
            yield small[0] if len(small) == 1 else b"".join(small)
            small, size = [], 0
        small.append(part)
        size += len(part)
    yield small[0] if len(small) == 1 else b"".join(small)


def _owned(data: Buffer) -> Buffer:
    """The library reads the bytes in other threads, so they must not change."""
    is_final = isinstance(data, bytes) or (isinstance(data, memoryview) and data.readonly)
    return data if is_final else bytes(data)


@atexit.register
def _let_threads_return() -> None:
    """Wait until the library's threads have left Python. Before Python 3.14 the process aborts if one is
    still there, handing over the result of the last request, when the interpreter ends."""
    ours, deadline = {thread.ident for thread in threading.enumerate()}, time.monotonic() + _ENDING_S
    while sys._current_frames().keys() - ours and time.monotonic() < deadline:
        time.sleep(0.001)

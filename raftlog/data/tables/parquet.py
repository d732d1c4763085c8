"""Folders of Parquet files with manifests, which say which files count.

::

    orders/lake/3f….parquet                             rows of pipeline "lake"
    orders/_raftlog/lake/00000000000000000017.json      the files of its batch 17, and its offsets after that

A store creates a manifest only if there is none of that name, so of several writers one has batch 17. A file
that is in no manifest was left by a writer that died or lost. Who reads the folder without its manifests
finds such rows too: the format has nothing to prevent that.
"""

from __future__ import annotations

import asyncio
import hashlib
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, TypeVar
from urllib.parse import unquote, urlsplit
from uuid import uuid4

import msgspec
import pyarrow as pa
import pyarrow.parquet

from raftlog.archive.open_bucket import open_bucket
from raftlog.client.extension import io_thread
from raftlog.data.tables.attempts import ATTEMPTS, COMMIT_TIMEOUT_S, LOAD_TIMEOUT_S, Attempts, GaveUp
from raftlog.data.tables.positions import Positions, Step
from raftlog.errors import ArchiveUnavailable, Busy, CommitInDoubt, ConnectionLost
from raftlog.record.frame import Buffer

T = TypeVar("T")

MANIFESTS: Final = "_raftlog"
"""The folder of manifests. Most readers pass over names that begin like this."""
NOBODY: Final = "-"
"""Instead of a pipeline, for rows without one."""
SUMMARY_EVERY: Final = 100
"""Every so many manifests, one has the files of all before it, so that readers need no older ones."""


class Manifest(msgspec.Struct, frozen=True):
    """A batch."""

    mark: str
    """Tells it from those of other writers."""
    files: list[str]
    positions: str
    """How far the folder is with the pipeline; see :meth:`Positions.encode`."""
    earlier: list[str] | None = None
    """In every :data:`SUMMARY_EVERY`-th manifest, the files of all batches before."""
    columns: bytes | None = None
    """Arrow's serialized schema of the columns that the files have so far."""


@dataclass(frozen=True, slots=True)
class Written:
    """Data files that are in no manifest yet."""

    files: Sequence[str]
    columns: pa.Schema | None = None
    """Of these files and the earlier ones."""


class ParquetFolder:
    """A folder of Parquet files.

    Args:
        path: of the folder, or a URL such as ``s3://bucket/orders``.
        attempts: how long to wait for the store.
    """

    def __init__(self, path: str, attempts: Attempts = ATTEMPTS) -> None:
        self.url = path.rstrip("/") if "://" in path else Path(path).absolute().as_uri()
        self._attempts = attempts
        self._bucket = open_bucket(self.url, "folder", private=False)

    def __str__(self) -> str:
        return f"folder {self._bucket.url}"

    def positions(self, step: Step) -> Positions:
        """How far the folder is with a pipeline.

        Raises:
            ConnectionLost: the store does not answer.
        """
        return self._ask(lambda: self._newest(_folder_of(step)))[1]

    def columns(self, pipeline: str | None) -> pa.Schema | None:
        """The columns of a pipeline's files so far, or of another one's if it has none. None: there are no
        files.

        Raises:
            ConnectionLost: the store does not answer.
        """

        def find() -> pa.Schema | None:
            names = self._list(f"{MANIFESTS}/{_folder_name(pipeline)}") or self._list(MANIFESTS)
            if not names:
                return None
            folder, number = _split(names[-1])[0], int(Path(names[-1]).stem)
            if (columns := self._read(folder, number, number)[0].columns) is not None:
                return pa.ipc.read_schema(pa.py_buffer(columns))
            for name in self._files_of(folder, number)[-1:]:  # earlier releases did not note them
                return pyarrow.parquet.read_schema(pa.BufferReader(io_thread().call(self._bucket.read(name))))
            return None

        return self._ask(find)

    def append(self, written: Written, step: Step | None) -> None:
        """Add files to the folder, in one manifest.

        Args:
            written: the files, also none at all.
            step: the offsets of their rows, for which the folder must be where they begin. None: their rows
                are nobody's.

        Raises:
            StaleOffsets: it is elsewhere.
            CommitInDoubt: the store does not answer for minutes.
            Busy: others have committed before each attempt, for minutes.
        """
        mark, folder = uuid4().hex, _folder_of(step)
        tried: list[int] = []
        """The numbers that the attempts had."""
        in_doubt = False

        def attempt() -> None:
            nonlocal in_doubt
            newest, stored = self._newest(folder)
            if tried and any(each.mark == mark for each in self._read(folder, tried[0], newest)):
                return
            if step is not None:
                step.check(stored, str(self), in_doubt)
                stored = step.after(stored)
            number = newest + 1
            earlier = None if number % SUMMARY_EVERY else self._files_of(folder, newest)
            columns = None if written.columns is None else written.columns.serialize().to_pybytes()
            manifest = Manifest(mark, list(written.files), stored.encode(), earlier, columns)
            tried.append(number)
            try:
                io_thread().call(
                    self._bucket.create(_manifest(folder, number), msgspec.json.encode(manifest))
                )
            except ArchiveUnavailable as error:
                in_doubt = in_doubt or error.indeterminate
                raise

        try:
            self._attempts.repeat(attempt, f"commit to {self}", COMMIT_TIMEOUT_S, (ValueError,))
        except GaveUp as gave_up:
            if in_doubt:
                raise CommitInDoubt(
                    f"{self}: its store does not say whether the rows are there ({gave_up})",
                    hint="run the pipeline again: it goes on where the folder is",
                ) from gave_up
            raise Busy(f"{self}: nothing could be committed ({gave_up})") from gave_up

    def write(self, pipeline: str | None, data: Buffer) -> str:
        """Write a file that is in no manifest yet. Returns its name."""
        name = f"{_folder_name(pipeline)}/{uuid4().hex}.parquet"
        io_thread().call(self._bucket.put(name, data))
        return name

    def files(self) -> list[str]:
        """Paths or URLs of the files that are in manifests, by pipeline and in the order of their batches.

        Raises:
            ConnectionLost: the store does not answer.
        """
        names = self._ask(lambda: self._list(MANIFESTS))
        newest = {folder: int(Path(name).stem) for folder, name in (_split(each) for each in names)}
        found = self._ask(lambda: [self._files_of(folder, number) for folder, number in newest.items()])
        root = unquote(urlsplit(self.url).path) if self.url.startswith("file:") else self.url
        return [f"{root}/{name}" for files in found for name in files]

    # -- manifests -------------------------------------------------------------------------------------------

    def _ask(self, question: Callable[[], T]) -> T:
        try:
            return self._attempts.repeat(question, f"read {self}", LOAD_TIMEOUT_S, (ValueError,))
        except GaveUp as gave_up:
            raise ConnectionLost(f"the store of {self} does not answer ({gave_up})") from gave_up

    def _newest(self, folder: str) -> tuple[int, Positions]:
        """The newest manifest's number, or 0, and how far the folder is."""
        names = self._list(f"{MANIFESTS}/{folder}")
        if not names:
            return 0, Positions()
        number = int(Path(names[-1]).stem)
        (manifest,) = self._read(folder, number, number)
        return number, Positions.decode(manifest.positions)

    def _files_of(self, folder: str, newest: int) -> list[str]:
        """The files of all batches up to a number."""
        first = max(newest - newest % SUMMARY_EVERY, 1)
        manifests = self._read(folder, first, newest)
        earlier = manifests[0].earlier or [] if manifests else []
        return [*earlier, *(name for each in manifests for name in each.files)]

    def _list(self, folder: str) -> list[str]:
        async def collect() -> list[str]:
            return [each.name async for part in self._bucket.list(folder) for each in part]

        return io_thread().call(collect())

    def _read(self, folder: str, first: int, last: int) -> list[Manifest]:
        async def read(number: int) -> Manifest:
            return msgspec.json.decode(await self._bucket.read(_manifest(folder, number)), type=Manifest)

        async def read_all() -> list[Manifest]:
            return list(await asyncio.gather(*(read(number) for number in range(first, last + 1))))

        return io_thread().call(read_all())


def _folder_of(step: Step | None) -> str:
    return _folder_name(None if step is None else step.pipeline)


def _folder_name(pipeline: str | None) -> str:
    """The name of a pipeline's folders, which readers of files have no trouble with."""
    if pipeline is None:
        return NOBODY
    is_plain = re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,99}", pipeline)
    return pipeline if is_plain else f"x-{hashlib.sha256(pipeline.encode()).hexdigest()}"


def _manifest(folder: str, number: int) -> str:
    return f"{MANIFESTS}/{folder}/{number:020}.json"


def _split(name: str) -> tuple[str, str]:
    """The folder and the rest of a manifest's name."""
    _, folder, rest = name.split("/")
    return folder, rest


def parquet_files(path: str) -> list[str]:
    """See :func:`raftlog.parquet_files`."""
    return ParquetFolder(path).files()

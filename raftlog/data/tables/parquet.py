"""Folders of Parquet files, with manifests that list the committed files.

::

    orders/lake/9c…-3f….parquet                         rows of pipeline "lake"
    orders/_raftlog/lake/00000000000000000017.json      the files of its batch 17, and its offsets after that
    orders/_raftlog_pending/lake/9c…-3f….parquet.pending   an empty marker, while that file is not committed

The store creates a manifest only if none with that name exists, so only one of several concurrent writers
commits batch 17. A file that no manifest lists was left behind by a writer that died or lost the race, or by
a task that ran twice. Readers that ignore the manifests also see the rows of such files, so the writer that
commits a batch removes the files of all other attempts at that batch. It finds them by the *prefix* of their
names, which depends only on the offsets at which the batch starts.

The folders of data files and of manifests grow with every batch, so a process lists them only for its first
write. Later, it searches for newer manifests by number, and finds uncommitted files by their markers.
"""

import asyncio
import hashlib
import logging
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Final, TypeVar
from urllib.parse import unquote, urlsplit
from uuid import uuid4

import msgspec
import pyarrow as pa
import pyarrow.parquet

from raftlog.api.extension import io_thread
from raftlog.archive.open_bucket import open_bucket
from raftlog.data.tables.attempts import ATTEMPTS, COMMIT_TIMEOUT_S, LOAD_TIMEOUT_S, Attempts, GaveUp
from raftlog.data.tables.durability import check_durable
from raftlog.data.tables.positions import Positions, Step
from raftlog.errors import ArchiveUnavailable, RaftlogError
from raftlog.record.frame import Buffer

logger = logging.getLogger("raftlog.data")

T = TypeVar("T")

MANIFESTS: Final = "_raftlog"
"""The name of the manifest folder. Most Parquet readers skip names that begin with an underscore."""
PENDING: Final = "_raftlog_pending"
"""The name of the folder that holds an empty marker file for each Parquet file that may not be committed yet.
"""
_MARKER_SUFFIX: Final = ".pending"
"""The suffix of the marker files for uncommitted data. It keeps a glob such as ``**/*.parquet`` from matching
them.
"""
NO_PIPELINE_FOLDER: Final = "-"
"""The name of the subfolder for rows that are written without a consumer group."""
SUMMARY_EVERY: Final = 100
"""The interval, in commits, between manifests that also list all earlier data files. Readers of such a
manifest can skip the earlier manifests.
"""
FULL_SUMMARIES_UNTIL: Final = 10_000
"""Up to this number of commits, a summary manifest lists all data files so far.

After that, a summary lists only the files since the previous summary, which keeps its size constant.
"""
_SUMMARIES_AT_ONCE_MAX: Final = 64
_KNOWN_FOLDERS_MAX: Final = 1024

_last_manifest_numbers: Final[dict[tuple[str, str], int]] = {}
"""The number of the last manifest that this process has committed, by (table URL, pipeline's subfolder)."""


class Recent(msgspec.Struct, frozen=True):
    """A partial list of earlier data files in a summary manifest.

    It starts with the files of the previous summary's commit, and includes all files committed after that.
    """

    files: list[str]


class Manifest(msgspec.Struct, frozen=True):
    """Records one committed batch: its files and the resulting offsets."""

    mark: str
    """A unique id of the write, by which a writer recognizes its own manifest after a lost response."""
    files: list[str]
    positions: str
    """The pipeline's offsets after this batch, as encoded by :meth:`Positions.encode`."""
    earlier: list[str] | Recent | None = None
    """The files of earlier batches. This is set only in every :data:`SUMMARY_EVERY`-th manifest."""
    columns: bytes | None = None
    """The serialized Arrow schema of all columns that the files have so far."""


@dataclass(frozen=True, slots=True)
class Written:
    """Data files that have been written but are not in a manifest yet."""

    files: Sequence[str]
    columns: pa.Schema | None = None
    """The combined schema of these files and the earlier ones."""
    prefix: str = ""
    """The result of :func:`file_prefix` with which the files were written, if any."""


class ParquetFolder:
    """A folder of Parquet files.

    Args:
        path: The folder's path, or a URL such as ``s3://bucket/orders``.
        attempts: Retries failed calls to the store.
    """

    def __init__(self, path: str, attempts: Attempts = ATTEMPTS) -> None:
        check_durable("folder", path)
        self.url = path.rstrip("/") if "://" in path else Path(path).absolute().as_uri()
        self._attempts = attempts
        self._bucket = open_bucket(self.url, "folder", private=False)

    def __str__(self) -> str:
        return f"folder {self._bucket.url}"

    def positions(self, step: Step) -> Positions:
        """Return the offsets up to which the folder already contains a consumer group's input. ``step``
        describes the pending write, and names the group.

        Raises:
            ConnectionLost: The store does not respond.
        """
        _, positions = self._with_retries(lambda: self._read_newest_manifest(_folder_of(step)))
        return positions

    def columns(self, pipeline: str | None) -> pa.Schema | None:
        """Return the schema of the files that the pipeline has written so far.

        If the pipeline has no files yet, return the schema of another pipeline's files. Return None if the
        folder has no files at all.

        Raises:
            ConnectionLost: The store does not respond.
        """

        def find() -> pa.Schema | None:
            folder = _folder_name(pipeline)
            if not (number := self._newest_number(folder)):
                if not (names := self._list(MANIFESTS)):
                    return None
                folder, file_name = _split_manifest_path(names[-1])
                number = int(Path(file_name).stem)

            (manifest,) = self._read(folder, number, number)
            if manifest.columns is not None:
                return pa.ipc.read_schema(pa.py_buffer(manifest.columns))

            # Older releases did not store the schema in the manifest, so read it from the last file.
            for name in self._files_of(folder, number)[-1:]:
                return pyarrow.parquet.read_schema(pa.BufferReader(io_thread().call(self._bucket.read(name))))
            return None

        return self._with_retries(find)

    def append(self, written: Written, step: Step | None) -> None:
        """Commit files to the folder in one manifest.

        Args:
            written: The files to add. There may be none.
            step: The offset ranges of the rows, which must start at the folder's stored offsets. With None,
                the rows belong to no pipeline and no offsets are stored.

        Raises:
            StaleOffsets: The folder's offsets differ from where the rows start.
            CommitInDoubt: The store did not respond for minutes, so the outcome is unknown.
            Busy: For minutes, every attempt lost the race to another writer.
        """
        mark = uuid4().hex
        folder = _folder_of(step)
        tried: list[int] = []
        """The manifest number that each attempt tried to create."""
        in_doubt = False

        def attempt() -> None:
            nonlocal in_doubt
            newest, stored = self._read_newest_manifest(folder)
            # An earlier attempt may have committed although its response was lost. Its manifest then has this
            # write's mark.
            if tried and any(other.mark == mark for other in self._read(folder, tried[0], newest)):
                return

            if step is not None:
                step.check(stored, str(self), in_doubt)
                stored = step.after(stored)

            number = newest + 1
            # Every SUMMARY_EVERY-th manifest also lists earlier files, so that readers can skip the manifests
            # before it.
            earlier = None if number % SUMMARY_EVERY else self._summary_for(folder, number)
            columns = None if written.columns is None else written.columns.serialize().to_pybytes()
            manifest = Manifest(
                mark=mark,
                files=list(written.files),
                positions=stored.encode(),
                earlier=earlier,
                columns=columns,
            )

            tried.append(number)
            # The store creates the manifest only if its name is free, so only one writer can commit this
            # number.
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
            raise gave_up.commit_error(self, "folder", "store", in_doubt) from gave_up

        is_first = self._remember_commit(folder, tried[-1])
        if written.prefix:
            self._remove_other_attempts(folder, written, is_first)

    def _remember_commit(self, folder: str, number: int) -> bool:
        """Remember this process's last manifest, which saves listing the folder at the next commit.

        Return whether this was the process's first commit there.
        """
        # Remove and reinsert the entry, so that the folders that were written longest ago are forgotten
        # first.
        is_first = _last_manifest_numbers.pop((self.url, folder), None) is None
        _last_manifest_numbers[self.url, folder] = number
        for key in list(_last_manifest_numbers)[:-_KNOWN_FOLDERS_MAX]:
            _last_manifest_numbers.pop(key, None)
        return is_first

    def _remove_other_attempts(self, folder: str, written: Written, is_first: bool) -> None:
        """Remove the files that other attempts wrote for the batch that has just been committed.

        If the removal fails, the error is only logged.

        Args:
            is_first: True for this process's first commit. The previous writer may have run an older release,
                which wrote no marker files for its uncommitted data.
        """
        # All attempts at one batch give their files the same prefix, and each uncommitted file has an empty
        # marker file in the folder PENDING.
        start = f"{folder}/{written.prefix}"
        try:
            markers = [
                name for name in self._list(f"{PENDING}/{folder}") if name.startswith(f"{PENDING}/{start}")
            ]
            leftovers = {
                marker.removeprefix(f"{PENDING}/").removesuffix(_MARKER_SUFFIX) for marker in markers
            }
            if is_first:
                leftovers.update(name for name in self._list(folder) if name.startswith(start))

            if leftovers := leftovers - set(written.files):
                # An earlier commit can have the same prefix if the folder has dropped the offsets of a topic.
                newest, _ = self._read_newest_manifest(folder)
                leftovers -= set(self._files_of(folder, newest))
                io_thread().call(self._bucket.remove(sorted(leftovers)))
            io_thread().call(self._bucket.remove(markers))
        except (RaftlogError, OSError) as error:
            logger.warning(
                "cannot remove the uncommitted files in %s, so read only those that raftlog.parquet_files "
                "lists: %s",
                self,
                error,
            )

    def write(self, pipeline: str | None, data: Buffer, prefix: str = "") -> str:
        """Write a data file without committing it, and return its name."""
        name = f"{_folder_name(pipeline)}/{prefix}{uuid4().hex}.parquet"
        if prefix:
            io_thread().call(self._bucket.put(f"{PENDING}/{name}{_MARKER_SUFFIX}", b""))
        io_thread().call(self._bucket.put(name, data))
        return name

    def files(self) -> list[str]:
        """Return the paths or URLs of all committed files, grouped by pipeline and in batch order.

        Raises:
            ConnectionLost: The store does not respond.
        """
        names = self._with_retries(lambda: self._list(MANIFESTS))
        newest = {
            folder: int(Path(name).stem) for folder, name in (_split_manifest_path(path) for path in names)
        }
        files_by_folder = self._with_retries(
            lambda: [self._files_of(folder, number) for folder, number in newest.items()]
        )
        root = unquote(urlsplit(self.url).path) if self.url.startswith("file:") else self.url
        return [f"{root}/{name}" for files in files_by_folder for name in files]

    # -- manifests -------------------------------------------------------------------------------------------

    def _with_retries(self, question: Callable[[], T]) -> T:
        try:
            return self._attempts.repeat(question, f"read {self}", LOAD_TIMEOUT_S, (ValueError,))
        except GaveUp as gave_up:
            raise gave_up.unreachable_error(self, "store") from gave_up

    def _read_newest_manifest(self, folder: str) -> tuple[int, Positions]:
        """Return the number of the newest manifest (0 if there is none), and the offsets that it records."""
        if not (number := self._newest_number(folder)):
            return 0, Positions()
        (manifest,) = self._read(folder, number, number)
        return number, Positions.decode(manifest.positions)

    def _newest_number(self, folder: str) -> int:
        """Return the number of the newest manifest, or 0 if there is none."""
        number = _last_manifest_numbers.get((self.url, folder), 0)
        # To avoid listing the whole folder, start at the manifest that this process committed last, and try
        # the following numbers. If that manifest has been deleted, fall back to the listing.
        if number and self._exists(folder, number):
            for _ in range(SUMMARY_EVERY):
                if not self._exists(folder, number + 1):
                    return number
                number += 1
        names = self._list(f"{MANIFESTS}/{folder}")
        return int(Path(names[-1]).stem) if names else 0

    def _exists(self, folder: str, number: int) -> bool:
        try:
            io_thread().call(self._bucket.read(_manifest(folder, number), 0, 1))
        except FileNotFoundError:
            return False
        return True

    def _summary_for(self, folder: str, number: int) -> list[str] | Recent:
        if number <= FULL_SUMMARIES_UNTIL:
            return self._files_of(folder, number - 1)
        manifests = self._read(folder, number - SUMMARY_EVERY, number - 1)
        return Recent([name for manifest in manifests for name in manifest.files])

    def _files_of(self, folder: str, newest: int) -> list[str]:
        """Return the files of all batches up to and including number ``newest``."""
        first = newest - newest % SUMMARY_EVERY
        manifests = self._read(folder, max(first, 1), newest)
        parts = [[name for manifest in manifests for name in manifest.files]]
        # Follow the summaries backwards, until one lists all earlier files.
        for summary in chain(manifests[:1], self._summaries_before(folder, first)):
            if not isinstance(summary.earlier, Recent):
                parts.append(summary.earlier or [])
                break
            parts.append(summary.earlier.files)
        return [name for part in reversed(parts) for name in part]

    def _summaries_before(self, folder: str, number: int) -> Iterator[Manifest]:
        """Yield the summary manifests before manifest ``number``, newest first.

        A summary manifest also lists the data files of earlier commits.
        """
        # Read the summaries in rounds of 1, 2, 4 and so on, to avoid reading many more than the caller needs.
        # The caller may stop at any summary, and the older ones can be large.
        count = 1
        while number > SUMMARY_EVERY:
            last = number - SUMMARY_EVERY
            number = max(number - count * SUMMARY_EVERY, SUMMARY_EVERY)
            yield from reversed(self._read(folder, number, last, SUMMARY_EVERY))
            count = min(2 * count, _SUMMARIES_AT_ONCE_MAX)

    def _list(self, folder: str) -> list[str]:
        async def collect() -> list[str]:
            return [listed.name async for part in self._bucket.list(folder) for listed in part]

        return sorted(io_thread().call(collect()))

    def _read(self, folder: str, first: int, last: int, stride: int = 1) -> list[Manifest]:
        async def read(number: int) -> Manifest:
            return msgspec.json.decode(await self._bucket.read(_manifest(folder, number)), type=Manifest)

        async def read_all() -> list[Manifest]:
            return list(await asyncio.gather(*(read(number) for number in range(first, last + 1, stride))))

        return io_thread().call(read_all())


def file_prefix(step: Step | None) -> str:
    """Return the prefix for the names of a write's data files.

    Two writes get the same prefix only if they start at the same offsets. Once one of them has committed and
    advanced the offsets, the other cannot commit any more, so its files can safely be removed.
    """
    if step is None or step.starts.keys() != step.ends.keys() or step.starts == step.ends:
        return f"{uuid4().hex[:16]}-"
    starts = Positions(step.starts, step.topics).encode()
    return f"{hashlib.sha256(starts.encode()).hexdigest()[:16]}-"


def _folder_of(step: Step | None) -> str:
    return _folder_name(None if step is None else step.pipeline)


def _folder_name(pipeline: str | None) -> str:
    """Return the folder name for a pipeline. Names that could confuse Parquet readers are replaced by a
    hash.
    """
    if pipeline is None:
        return NO_PIPELINE_FOLDER
    is_plain = re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,99}", pipeline)
    return pipeline if is_plain else f"x-{hashlib.sha256(pipeline.encode()).hexdigest()}"


def _manifest(folder: str, number: int) -> str:
    return f"{MANIFESTS}/{folder}/{number:020}.json"


def _split_manifest_path(name: str) -> tuple[str, str]:
    """Split a manifest's path into its pipeline folder and its file name."""
    _, folder, rest = name.split("/")
    return folder, rest


def parquet_files(path: str) -> list[str]:
    """Return the committed files of a Parquet folder. See :func:`raftlog.parquet_files`."""
    return ParquetFolder(path).files()

"""Reads, rotates and removes the log files of a Ray job. This code runs on the job's node.

Ray appends the job's output to ``job-driver-ID.log``, and neither rotates nor deletes that file. The program
keeps the file open, so raftlog rotates it as logrotate's ``copytruncate`` does: it copies the end of the file
to ``job-driver-ID.log.N`` (the *older part*), and truncates the original. N is the total number of bytes
rotated out so far, so a position in the output stays valid across rotations.
"""

import fcntl
import io
import os
import re
from contextlib import ExitStack, suppress
from glob import escape
from pathlib import Path
from typing import Final, Protocol

OUTPUT_BYTES_MAX: Final = 16 << 20
"""A job's output file is rotated at this size, and this many bytes are kept in the rotated file."""
_CHUNK_BYTES: Final = 1 << 20
_LINE_BYTES_MAX: Final = 4096
"""The search for the last lines gives up after this many bytes for each line, plus one chunk. A progress bar
can write a gigabyte without a line break.
"""


class _Readable(Protocol):
    def seek(self, position: int, /) -> int: ...
    def read(self, size: int, /) -> bytes: ...


class _Joined:
    """Presents a job's rotated output file and its current output file as one file."""

    def __init__(self, older: _Readable, older_size: int, current: _Readable) -> None:
        self._older = older
        self._older_size = older_size
        self._current = current
        self._position = 0

    def seek(self, position: int) -> int:
        self._position = position
        return position

    def read(self, size: int) -> bytes:
        self._older.seek(self._position)
        self._current.seek(max(self._position - self._older_size, 0))
        data = self._older.read(size)
        data += self._current.read(size - len(data))
        self._position += len(data)
        return data


def start_of_last_lines(file: _Readable, size: int, lines: int) -> int:
    """Return the position at which the last lines of a file of this size begin."""
    if not lines:
        return size

    earliest = max(size - _CHUNK_BYTES - lines * _LINE_BYTES_MAX, 0)
    end = size - 1  # a line break at the very end begins no line
    while end > earliest:
        start = file.seek(max(end - _CHUNK_BYTES, earliest))
        chunk = file.read(end - start)
        line_breaks = chunk.count(b"\n")
        if line_breaks >= lines:
            before_last_lines, *_ = chunk.rsplit(b"\n", lines)
            return start + len(before_last_lines) + 1
        lines -= line_breaks
        end = start
    return earliest


def read_chunk(folder: Path, job_id: str, position: int | None, lines: int) -> tuple[int, bytes, int] | None:
    """Read a chunk of a job's output.

    The output is in two files: the current one, and an older part that a rotation has copied out of it.
    Anything before the older part is deleted. Positions count from the start of the job's output, including
    the deleted bytes.

    Return (the chunk's position, its bytes, the position of the output's end), or None if the job has no
    output file.

    Args:
        position: Where to read, or None to start ``lines`` lines before the end. If the output at that
            position was deleted, the chunk starts at the oldest output that remains.
    """
    path = _output_path(folder, job_id)
    with suppress(FileNotFoundError), ExitStack() as stack:
        current = stack.enter_context(path.open("rb"))
        # A rotation takes this lock exclusively, so the two files cannot be rotated during the read.
        fcntl.flock(current, fcntl.LOCK_SH)
        rotated_bytes, older_path = _older_part(path)
        older = stack.enter_context(older_path.open("rb")) if rotated_bytes else io.BytesIO()

        older_size = older.seek(0, os.SEEK_END)
        # ``rotated_bytes`` is the position at which the current file begins.
        oldest_position = rotated_bytes - older_size
        end = rotated_bytes + current.seek(0, os.SEEK_END)
        output = _Joined(older, older_size, current)

        # An offset in ``output`` counts from ``oldest_position``, so convert in both directions.
        if position is None or position > end:  # an operator may have truncated the file
            position = oldest_position + start_of_last_lines(output, end - oldest_position, lines)
        position = oldest_position + output.seek(max(position - oldest_position, 0))
        return position, output.read(min(end - position, _CHUNK_BYTES)), end
    return None


def rotate_output(folder: Path, job_id: str) -> None:
    """Rotate a job's output if it has become too large."""
    path = _output_path(folder, job_id)
    with suppress(FileNotFoundError), path.open("r+b") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        if (size := file.seek(0, os.SEEK_END)) <= OUTPUT_BYTES_MAX:
            return
        rotated, older = _older_part(path)
        start = file.seek(size - OUTPUT_BYTES_MAX)
        # Any output that the program writes between the read and the truncation is lost, so do nothing else
        # between the two calls. Read more than the measured size, because the file may have grown in the
        # meantime.
        data = file.read(2 * OUTPUT_BYTES_MAX)
        file.truncate(0)
        older.unlink(missing_ok=True)
        Path(f"{path}.{rotated + start + len(data)}").write_bytes(data)


def remove_output(folder: Path, job_id: str, driver_id: str | None) -> None:
    """Remove the log files of a job that has ended.

    Args:
        driver_id: The hexadecimal id that the job's program got when it attached to Ray, if it did. The names
            of its workers' files contain this id.
    """
    path = _output_path(folder, job_id)
    _, older_path = _older_part(path)
    paths = [path, older_path, folder / "jobs" / f"supervisor-{job_id}.log"]
    if driver_id is not None:
        paths += [*_files_of_ended_workers(folder, driver_id), folder / f"runtime_env_setup-{driver_id}.log"]
        paths += folder.glob(f"python-core-driver-{escape(driver_id)}f*")
    for log_path in paths:
        log_path.unlink(missing_ok=True)


def _files_of_ended_workers(folder: Path, driver_id: str) -> list[Path]:
    names = os.listdir(folder)
    pattern = re.compile(rf"worker-(?P<id>[0-9a-f]+)-{re.escape(driver_id)}-(?P<pid>\d+)\.")
    # Select only workers whose process has exited. A detached actor keeps running after its job has ended,
    # and still writes to its log files.
    ended = {
        match["id"] for match in map(pattern.match, names) if match and not _is_running(int(match["pid"]))
    }

    matches = (re.match(r"(?:python-core-)?worker-(?P<id>[0-9a-f]+)[-_].*", name) for name in names)
    return [folder / match.group() for match in matches if match and match["id"] in ended]


def _is_running(pid: int) -> bool:
    try:
        os.kill(pid, 0)  # Signal 0 only checks that the process exists.
    except ProcessLookupError:
        return False
    except PermissionError:
        pass
    return True


def _output_path(folder: Path, job_id: str) -> Path:
    return folder / f"job-driver-{job_id}.log"


def _older_part(path: Path) -> tuple[int, Path]:
    """Return how many bytes have been rotated out of a log file so far, and the path of the rotated file,
    which may not exist.
    """
    # raftlog names a rotated file after the number of bytes rotated so far, which is always large. Ignore
    # files with a small number, such as "….log.1", because an operator's logrotate has created those.
    suffixes = (file.suffix[1:] for file in path.parent.glob(f"{escape(path.name)}.*"))
    numbers = (int(suffix) for suffix in suffixes if suffix.isdecimal())
    rotated = max((number for number in numbers if number > OUTPUT_BYTES_MAX), default=0)
    return rotated, Path(f"{path}.{rotated}")

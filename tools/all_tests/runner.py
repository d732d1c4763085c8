"""Runs the pieces that have not passed yet, and prints the summary."""

from __future__ import annotations

import contextlib
import os
import shlex
import signal
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from tools.all_tests.results import FOLDER, LocalResults, Piece, Result, Results, read_tree

EXIT_INTERRUPTED: Final = 130
_LOG_LINES_SHOWN: Final = 30
_NOT_INHERITED: Final = ("MAKEFLAGS", "GNUMAKEFLAGS", "MAKELEVEL", "ARGS", "PYTEST_ADDOPTS")


class Runner:
    """Runs pieces on the files in ``root``.

    Args:
        root: The project's root.
        keep: Whether a piece that has passed counts as passed although its files have changed.
        results: Where the results are stored. By default, they stay in this clone.
    """

    def __init__(self, root: Path, *, keep: bool, results: Results | None = None) -> None:
        self._results = results or LocalResults(root)
        self._root = root
        self._keep = keep
        self._tree = read_tree(root)

    def run(self, pieces: Sequence[Piece]) -> int:
        """Run each piece that has not passed, print the summary, and return the exit code."""
        (self._root / FOLDER).mkdir(parents=True, exist_ok=True)
        # Pieces that have failed on this tree come last, so that they do not delay those that never ran.
        pending = [piece for piece in pieces if not self._has_passed(piece)]
        pending.sort(key=lambda piece: (bool(piece.needs), self._result(piece) is not None))
        print(f"{len(pending)} of {len(pieces)} pieces are left to run on {self._tree.commit}", flush=True)
        try:
            for number, piece in enumerate(pending, 1):
                # Check again, because another command may have run the piece in the meantime.
                if not self._has_passed(piece) and all(map(self._has_passed, piece.needs)):
                    print(f"[{number}/{len(pending)}] {piece.name}: {shlex.join(piece.command)}", flush=True)
                    self._run_piece(piece)
        except KeyboardInterrupt:
            self.summarize(pieces)
            print("Interrupted. The same command continues from here.")
            return EXIT_INTERRUPTED
        return self.summarize(pieces)

    def summarize(self, pieces: Sequence[Piece]) -> int:
        """Print the state of each piece. Return 0 if all have passed, and otherwise 1."""
        self._tree = read_tree(self._root)
        width = max(len(piece.name) for piece in pieces)
        passed = failed = kept = 0
        print()
        for piece in pieces:
            result = self._result(piece)
            if result is None:
                was_run = self._results.read(piece) is not None
                print(f"{piece.name:{width}}  not run{' since the files changed' if was_run else ''}")
            elif result.has_passed:
                passed += 1
                is_kept = result.digest != self._tree.digest(piece.files)
                kept += is_kept
                remark = " (kept: the files have changed since)" if is_kept else ""
                print(f"{piece.name:{width}}  passed  {_duration(result)}  on {result.commit}{remark}")
            else:
                failed += 1
                print(f"{piece.name:{width}}  FAILED  {_duration(result)}  see {_log_path(piece)}")
        on_other_files = f" ({kept} of them on other files than the present ones)" if kept else ""
        print(f"\n{passed} passed{on_other_files}, {failed} failed, {len(pieces) - passed - failed} not run")
        return 0 if passed == len(pieces) else 1

    def _result(self, piece: Piece) -> Result | None:
        """Return the result of a piece, or None if it has none that counts for the present tree."""
        if (result := self._results.read(piece)) is None:
            return None
        is_current = result.digest == self._tree.digest(piece.files)
        return result if is_current or (self._keep and result.has_passed) else None

    def _has_passed(self, piece: Piece) -> bool:
        result = self._result(piece)
        return result is not None and result.has_passed

    def _run_piece(self, piece: Piece) -> None:
        before, began = read_tree(self._root), time.monotonic()
        log = self._root / _log_path(piece)
        has_passed = _run_logged(piece.command, self._root, log) == 0
        self._tree = read_tree(self._root)
        digest, commit = before.digest(piece.files), before.commit
        if self._tree.digest(piece.files) != digest:
            print("    the files changed while this piece was running, so it counts only with KEEP=yes")
            digest, commit = "", f"{commit}, while the files changed"
        result = Result(shlex.join(piece.command), has_passed, time.monotonic() - began, digest, commit)
        self._results.write(piece, result)
        # Even after a success, show the last line, in which pytest counts the skipped tests.
        for line in log.read_text(errors="replace").splitlines()[-1 if has_passed else -_LOG_LINES_SHOWN :]:
            print(f"    {line}")
        print(f"    {'passed' if has_passed else 'FAILED'} in {_duration(result).strip()}", flush=True)


def piece_environment() -> dict[str, str]:
    """Return the environment without the caller's options for make and pytest.

    With ``PART=1/2``, ``ARGS="-k name"`` or ``make -i``, a piece would otherwise be recorded as passed
    although some of its tests had failed or not run. Variables such as ``JARS`` remain, because make also
    exports each one by its own name.
    """
    return {name: value for name, value in os.environ.items() if name not in _NOT_INHERITED}


def _run_logged(command: Sequence[str], folder: Path, log: Path) -> int:
    """Run a command with its output in ``log``, and return its exit code.

    The command gets a process group of its own. An interrupt therefore reaches all of its processes exactly
    once, whether it came from the terminal or was sent to this process alone.
    """
    with log.open("wb") as output:
        process = subprocess.Popen(
            command,
            cwd=folder,
            env=piece_environment(),
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            process_group=0,
        )
    try:
        return process.wait()
    except KeyboardInterrupt:
        try:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGINT)
            print("\nwaiting for the piece to clean up; press Ctrl-C again to kill it", flush=True)
            process.wait()
        except KeyboardInterrupt:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        raise


def _log_path(piece: Piece) -> Path:
    return FOLDER / f"{piece.name}.log"


def _duration(result: Result) -> str:
    minutes, seconds = divmod(round(result.seconds), 60)
    return f"{minutes:2} min {seconds:02} s"

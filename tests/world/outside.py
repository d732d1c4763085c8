"""Manages the process in which a command runs its cluster: its folder and its signals."""

from __future__ import annotations

import shutil
import signal
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.published.namespaces import INTERRUPTED, run_inside
from tests.published.needs import missing


def can_isolate() -> bool:
    """Whether machines can have networks and disks of their own. If not, it says why."""
    if lack := missing():
        print(
            f"{lack}\nWithout that, disks never fill up, and forget nothing in a power cut", file=sys.stderr
        )
    return not lack


@contextmanager
def interrupt_on_signals() -> Iterator[None]:
    """SIGINT and SIGTERM raise KeyboardInterrupt, also where a shell has started this in the background."""
    endings = signal.SIGINT, signal.SIGTERM
    before = {each: signal.signal(each, signal.default_int_handler) for each in endings}
    try:
        yield
    finally:
        for each, handler in before.items():
            signal.signal(each, handler)


def run_in_folder(module: str, keep: Path | None, *arguments: object, isolated: bool) -> int:
    """Run a module with a folder for histories and logs, which is its first argument.

    Args:
        keep: the folder. None: a temporary one, which stays only if something is wrong.
        isolated: see :func:`tests.published.namespaces.run_inside`.

    Returns:
        Its exit code.
    """
    folder = (keep or Path(tempfile.mkdtemp(prefix=f"raftlog-{module.split('.')[1]}-"))).absolute()
    folder.mkdir(parents=True, exist_ok=True)
    code = INTERRUPTED
    try:
        with interrupt_on_signals():
            code = run_inside(module, folder, *arguments, isolated=isolated)
    except KeyboardInterrupt:
        print("\ninterrupted", file=sys.stderr)
    finally:
        if keep or code not in (0, INTERRUPTED):
            print(f"histories and logs: {folder}")
        else:
            shutil.rmtree(folder, ignore_errors=True)
    return code

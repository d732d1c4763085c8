"""Helpers for commands that run a cluster in a child process. They provide its working folder and handle
signals.
"""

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
    """Return whether machines can have their own networks and disks. If they cannot, print the reason."""
    if lack := missing():
        print(
            f"{lack}\nWithout that, the network is never partitioned, and disks never fill up and forget "
            "nothing in a power cut",
            file=sys.stderr,
        )
    return not lack


@contextmanager
def interrupt_on_signals() -> Iterator[None]:
    """Make SIGINT and SIGTERM raise KeyboardInterrupt, even if a shell started this process in the
    background.
    """
    endings = signal.SIGINT, signal.SIGTERM
    before = {each: signal.signal(each, signal.default_int_handler) for each in endings}
    try:
        yield
    finally:
        for each, handler in before.items():
            signal.signal(each, handler)


def run_in_folder(module: str, keep: Path | None, *arguments: object, isolated: bool) -> int:
    """Run a module whose first argument is a folder for histories and logs, and return its exit code.

    Args:
        keep: The folder. If None, a temporary folder is used, which is kept only if the run fails.
        isolated: See :func:`tests.published.namespaces.run_inside`.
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

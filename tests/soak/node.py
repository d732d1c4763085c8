"""Measures the processes of a node and the files in Ray's folder. This needs Linux's /proc."""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
from collections import Counter
from collections.abc import Iterable, Mapping
from pathlib import Path

from tests.soak.recording import Files, Process

_TICKS_PER_S = os.sysconf("SC_CLK_TCK")
_ID = re.compile(r"(?<![a-z])[0-9a-f]{8,}|\d+")
_CRASH = re.compile(r"SIG(?:SEGV|BUS|ILL|FPE|ABRT) received|Fatal Python error.*")
# The kernel names the thread that has crashed, and Ray's threads have names such as "worker.io".
_KERNEL_CRASH = re.compile(
    r".*\b(?:python|ray::|raftlog|worker\.).*\[\d+\]:? (?:segfault|general protection|trap) .*"
)


class ProcessWatch:
    """Measures processes, and keeps measuring them if they outlive their parents.

    Args:
        names: Names for some process ids. Other processes are named after their command lines.
    """

    def __init__(self, names: Mapping[int, str]) -> None:
        self._names = names
        self._started: dict[int, str] = {}
        """The start time of each known process, which reveals when its id has been reused."""

    def measure(self, pids: Iterable[int]) -> list[Process]:
        """Measure these processes, and those of earlier calls that are still running."""
        known, self._started = self._started | dict.fromkeys(pids), {}
        found = []
        for pid, started in sorted(known.items()):
            folder = Path(f"/proc/{pid}")
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # The process has just exited.
                stat = (folder / "stat").read_text().rpartition(")")[2].split()
                if started not in (None, stat[19]):
                    continue
                status = (folder / "status").read_text()
                process = Process(
                    pid,
                    self._names.get(pid) or name_of((folder / "cmdline").read_text()),
                    memory=1024 * sum(map(int, re.findall(r"(?:RssAnon|VmSwap):\s*(\d+)", status))),
                    threads=int(stat[17]),
                    # A zombie has no files, and only root may list them.
                    files=0 if stat[0] == "Z" else len(os.listdir(folder / "fd")),
                    cpu_s=(int(stat[11]) + int(stat[12])) / _TICKS_PER_S,
                )
                found.append(process)
                self._started[pid] = stat[19]
        return found


def name_of(command_line: str) -> str:
    """Return the program, the Python script or module, or the Ray actor's class in a command line."""
    program, *arguments = command_line.replace("\0", " ").split() or ["zombie"]
    if program.startswith("ray::"):
        return program.partition(".")[0]  # Ray appends the method that is running.
    if Path(program).name.startswith("python"):
        program = next((each for each in arguments if each.endswith(".py")), program)
        if "-m" in arguments[:-1]:
            return arguments[arguments.index("-m") + 1]
        if "--block" in arguments:
            return "ray start"
    return Path(program).name


def measure_folder(session: Path) -> dict[str, Files]:
    """Return the number and size of the files in a Ray session's folder, for each result of ``kind_of``."""
    counts, sizes = Counter(), Counter()
    for folder, _, names in os.walk(session):
        parts = Path(folder).relative_to(session).parts
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                size, kind = os.lstat(f"{folder}/{name}").st_size, kind_of(parts, name)
                counts[kind] += 1
                sizes[kind] += size
    return {kind: Files(counts[kind], sizes[kind]) for kind in sorted(counts)}


def kind_of(folders: tuple[str, ...], name: str) -> str:
    """Return a file's subfolder, or for a log file a pattern such as ``logs/worker-*``."""
    if folders[:1] != ("logs",):
        return f"{'/'.join(folders[:2]) or '.'}/"
    # Ray moves the logs of dead workers to logs/old, where they remain the same kind of file.
    folder = "/".join(each for each in folders[:2] if each != "old")
    stem, *rest = _ID.split(name.partition(".")[0], maxsplit=1)
    return f"{folder}/{stem}{'*' if rest else '.*'}"


def find_crashes(logs: Path) -> list[str]:
    """Describe each crash of a Ray worker, such as a broker, a processor or a task.

    Ray replaces such a worker, and ignores how it has exited.
    """
    crashes = []
    for path in sorted(logs.glob("worker-*.err*")):
        with contextlib.suppress(FileNotFoundError):  # raftlog deletes the logs of old deployments.
            if found := _CRASH.search(path.read_text(errors="replace")):
                crashes.append(f"crash: {path.name}: {found[0]}")
    return crashes


def find_kernel_crashes() -> set[str]:
    """Return the kernel's reports of crashed Python processes, if this user may read the kernel's log.

    A worker that crashes after its interpreter has shut down leaves no other trace.
    """
    return set(_KERNEL_CRASH.findall(subprocess.getoutput("dmesg", errors="replace")))

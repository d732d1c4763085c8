"""Compares the working tree, release 1.9.0 and Flink on the jobs of ``_jobs.py``, in alternating rounds.

The working tree's broker runs in this process, and also serves Flink. The release's clients cannot connect to
that broker, so the release gets its own, in a child process.
"""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Final

import _job_runs
from _blocks import BASELINE
from _job_runs import Runner
from _jobs import JOBS
from _releases import RELEASES, CannotCompare, unpack
from _rounds import Metrics, Rounds, alternate
from contenders import on_flink

from raftlog.testing import LocalCluster

CONTENDERS: Final = ("raftlog", BASELINE, "flink")
CHECKPOINT_S: Final = 1.0
"""How often Flink commits. Flink has no default, and is not usually run with shorter intervals."""


class Contenders:
    """Starts each contender when it is first needed.

    Args:
        stack: Ends the contenders.
        data: The folder for the brokers' data. Backlogs that it already has are used again.
        warm_ups: How often a new JVM runs its job before it is measured.
        profile: If set, raftlog's workers are profiled, and their stacks are written to this file.
    """

    def __init__(self, stack: ExitStack, data: Path, warm_ups: int, profile: Path | None) -> None:
        self._stack = stack
        self._data = data
        self._warm_ups = warm_ups
        self._profile = profile and str(profile.resolve())
        self.runner = Runner(stack.enter_context(LocalCluster(kafka=True, data_dir=data / "raftlog")))
        self._jvm_stack = stack.enter_context(ExitStack())
        self._jvm: tuple[tuple[str, int], Callable[..., Metrics]] | None = None

    def backlog(self, name: str, records: int, contenders: Sequence[str], rounds: int) -> Rounds:
        """Measure a job on records that are written beforehand."""
        runs = self._runs_of_raftlog("backlog", name, records, contenders)
        if "flink" in contenders and JOBS[name].flink:
            # A JVM that has run a similar job only has to compile what this job adds.
            is_warm = self._jvm is not None and self._jvm[0] == (JOBS[name].flink[0], records)
            runs["flink"] = partial(self.runner.backlog_in, self.flink(name, records), name, records)
            for _ in range(self._warm_ups // 3 if is_warm else self._warm_ups):
                alternate("warm-up", {"flink": partial(runs["flink"], checks=False)}, 1)
        return alternate(f"{name}, {records:,}", runs, rounds) if runs else {}

    def live(self, name: str, records: int, contenders: Sequence[str], rounds: int) -> Rounds:
        """Measure a job of raftlog on records that arrive at a steady rate."""
        runs = self._runs_of_raftlog("live", name, records, contenders)
        return alternate(f"{name}, live", runs, rounds) if runs else {}

    def flink(self, name: str, records: int) -> Callable[..., Metrics]:
        """Return the function that runs a job in Flink. Only one JVM exists at a time."""
        wanted = JOBS[name].flink[0], records
        if self._jvm is None or self._jvm[0] != wanted:
            self._jvm_stack.close()
            jvm = on_flink.job(wanted[0], str(self.runner.log.kafka_servers), records, CHECKPOINT_S)
            self._jvm = wanted, self._jvm_stack.enter_context(jvm)
        return self._jvm[1]

    def _runs_of_raftlog(
        self, method: str, name: str, records: int, contenders: Sequence[str]
    ) -> dict[str, Callable[..., Metrics]]:
        runs = {"raftlog": getattr(self.runner, method), BASELINE: partial(self._call_release, method)}
        return {
            each: partial(run, name, records, self._profile)
            for each, run in runs.items()
            if each in contenders
        }

    def _call_release(self, *call: Any) -> Metrics:
        """Call a method of the release's :class:`Runner`."""
        assert self._release.stdout is not None, "the output is a pipe"
        print(json.dumps(call), file=self._release.stdin, flush=True)
        if not (line := self._release.stdout.readline()):
            raise CannotCompare(f"release {BASELINE} exited with status {self._release.wait()}")
        measured: Metrics = json.loads(line)
        return measured

    @cached_property
    def _release(self) -> subprocess.Popen[str]:
        """The process with the release's broker, which exits when its input is closed."""
        folder = Path(self._stack.enter_context(tempfile.TemporaryDirectory()))
        code = unpack(RELEASES[BASELINE], folder / "release")
        process = subprocess.Popen(
            [sys.executable, _job_runs.__file__, self._data / BASELINE],
            env=os.environ | {"PYTHONPATH": str(code)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        return self._stack.enter_context(process)


@contextmanager
def running_contenders(
    warm_ups: int, data: Path | None = None, profile: Path | None = None
) -> Iterator[Contenders]:
    """Yield the contenders. Their data is in the folder ``data``, or else in a temporary one."""
    with ExitStack() as stack:
        folder = data or Path(stack.enter_context(tempfile.TemporaryDirectory()))
        yield Contenders(stack, folder, warm_ups, profile)

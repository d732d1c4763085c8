"""Plants a bug in a forked copy of this process, and runs a seed there."""

import importlib
import sys
from collections.abc import Sequence
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from multiprocessing import get_context
from multiprocessing.connection import Connection
from pathlib import Path
from types import CodeType, ModuleType
from typing import Final, NamedTuple

from simulator.planted.catalogue import PatchFailed, patched_source, shaped
from simulator.planted.mutation import Mutation
from simulator.workers import end_with_parent

PACKAGES: Final = ("raftlog", "simulator")
"""These packages are imported again after the bug was planted, because the simulator refers to classes of
raftlog."""


class Failure(NamedTuple):
    """The verdict and the message of a failed run with a planted bug."""

    verdict: str
    text: str


class _Loader(SourceFileLoader):
    """Loads one module with a bug in it."""

    def __init__(self, fullname: str, path: str, mutation: Mutation) -> None:
        super().__init__(fullname, path)
        self._mutation = mutation

    def get_code(self, fullname: str) -> CodeType:
        path = self.get_filename(fullname)
        source = patched_source(self._mutation, Path(path).read_text(encoding="utf-8"))
        return compile(source, path, "exec")


class _Finder(MetaPathFinder):
    def __init__(self, mutation: Mutation) -> None:
        self._mutation = mutation

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname != self._mutation.module:
            return None
        spec = PathFinder.find_spec(fullname, path, target)
        assert spec is not None, fullname
        assert spec.origin is not None, fullname
        spec.loader = _Loader(fullname, spec.origin, self._mutation)
        return spec


def _run_mutant(answer: Connection, mutation: Mutation, seed: int) -> None:
    """Reimport all modules with the bug planted, and run the seed. This runs in a forked process, and sends
    back the fields of Failure, or None if the run passed."""
    end_with_parent()
    sys.meta_path[:0] = map(_Finder, mutation.changes)
    for name in [name for name in sys.modules if name.partition(".")[0] in PACKAGES]:
        del sys.modules[name]
    run = importlib.import_module("simulator.run")
    drawn = importlib.import_module("simulator.swarm").draw(seed)
    result = run.run_once(shaped(mutation, drawn))
    answer.send(None if result.verdict is run.Verdict.GOOD else (result.verdict.value, result.text))


def plant(mutation: Mutation, seed: int) -> Failure | None:
    """Plant a bug in a forked copy of this process, and run a seed there. Return None if the run passed.

    Raises:
        PatchFailed: the forked process ended without sending a result.
    """
    context = get_context("fork")  # a forked process need not import third-party packages again
    receiver, sender = context.Pipe(duplex=False)
    process = context.Process(target=_run_mutant, args=(sender, mutation, seed))
    process.start()
    sender.close()
    try:
        failure = receiver.recv()
    except EOFError:
        raise PatchFailed(f"{mutation.name!r} does not run: its process ended without a result") from None
    finally:
        process.join()
    return None if failure is None else Failure(*failure)

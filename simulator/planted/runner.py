"""Plants each bug of :mod:`simulator.planted.catalogue` in turn, and requires that some run detects it.

1. Each bug is tried with its *kept seed*, the seed that detected it before.
2. The same seeds must pass without the bug. Many bugs share a seed.
3. If a bug is still undetected, because it is new or the code has changed, a limited number of other seeds is
   tried. Every such bug gets a short search first, so that a rare bug does not delay the others.

Each outcome is saved immediately. An interrupted command therefore resumes where it stopped, unless a source
file has changed.
"""

import hashlib
import json
import shlex
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Executor, as_completed
from contextlib import ExitStack
from functools import cached_property
from pathlib import Path
from typing import Final, NamedTuple

from simulator.planted import catalogue
from simulator.planted.catalogue import PatchFailed, check_applies, shaped
from simulator.planted.mutation import Mutation
from simulator.planted.planting import PACKAGES, plant
from simulator.run import Verdict, run_once
from simulator.swarm import draw, is_large
from simulator.workers import worker_pool

KEPT_SEEDS: Final = Path(__file__).with_name("kept_seeds.json")
"""The file that maps the name of each planted bug to the seed that detects it."""
NOTES: Final = Path(__file__).parents[2] / ".planted.jsonl"
"""The file in which outcomes are saved, so that an interrupted command can resume."""
SEARCH_S: Final = 240.0
"""The time limit of the search for one bug, in which all processes take part."""
_SHORT_SEARCH: Final = 0.125
"""The fraction of ``SEARCH_S`` that the first, short search takes."""


class Trial(NamedTuple):
    """A run with a planted bug, or the same run without it."""

    bug: Mutation
    seed: int
    is_planted: bool = True

    @property
    def key(self) -> str:
        """A hash that is equal for trials that perform the same run, and therefore have the same outcome."""
        run = repr(shaped(self.bug, draw(self.seed)))
        return hashlib.sha256(f"{self.bug if self.is_planted else ''} {run}".encode()).hexdigest()


class Outcome(NamedTuple):
    """How a trial has ended."""

    verdict: str
    text: str = ""
    faults: tuple[str, ...] = ()
    """The faults that were injected, if a run without a bug has failed."""

    @property
    def is_failure(self) -> bool:
        return self.verdict not in (Verdict.GOOD.value, UNUSABLE)

    def __str__(self) -> str:
        return f"{self.verdict}: {self.text.split(':')[0][:60]}"


UNUSABLE: Final = "does not run"
"""The verdict for a planted bug that ends the process before the run has a result."""


def attempt(trial: Trial) -> Outcome:
    """Run a trial. This is called in a worker process."""
    if trial.is_planted:
        try:
            failure = plant(trial.bug, trial.seed)
        except PatchFailed as error:
            return Outcome(UNUSABLE, str(error))
        return Outcome(Verdict.GOOD.value) if failure is None else Outcome(*failure)
    result = run_once(shaped(trial.bug, draw(trial.seed)))
    faults = () if result.verdict is Verdict.GOOD else tuple(result.fault_log)
    return Outcome(result.verdict.value, result.text, faults)


class Notes:
    """The saved outcomes of trials. Their file begins with a digest of the sources, and is discarded if that
    has changed."""

    def __init__(self) -> None:
        lines = NOTES.read_text(encoding="utf-8").splitlines() if NOTES.exists() else []
        self.outcomes: dict[str, Outcome] = {}
        if lines[:1] == [self._sources]:
            for line in lines[1:]:
                key, *outcome = json.loads(line)
                self.outcomes[key] = Outcome(*outcome)
        else:
            NOTES.write_text(self._sources + "\n", encoding="utf-8")

    @cached_property
    def _sources(self) -> str:
        """A digest of the source files. The files of planted bugs are excluded, because changing a bug
        already changes the keys of its trials."""
        digest = hashlib.sha256()
        for package in PACKAGES:
            for path in sorted((NOTES.parent / package).rglob("*.py")):
                if not path.name.startswith(("bugs_", "catalogue")):
                    digest.update(str(path.relative_to(NOTES.parent)).encode() + path.read_bytes())
        return digest.hexdigest()

    def add(self, key: str, outcome: Outcome) -> None:
        self.outcomes[key] = outcome
        with NOTES.open("a", encoding="utf-8") as file:
            file.write(json.dumps([key, *outcome]) + "\n")


class Hunt:
    """Runs the trials of one ``--mutations`` command.

    Args:
        pool: the worker processes.
        jobs: the number of worker processes.
        kept: the saved seed of each bug.
        keep: whether to save newly found seeds.
    """

    def __init__(self, pool: Executor, jobs: int, kept: dict[str, int], *, keep: bool) -> None:
        self._pool = pool
        self._jobs = jobs
        self._kept = kept
        self._keep = keep
        self._notes = Notes()
        self.broken: dict[str, str] = {}
        """For each run that fails without a bug, the command that repeats it."""

    def try_kept(self, bugs: Sequence[Mutation]) -> list[str]:
        """Try each bug with the saved seed that detected it before. Return the names of the bugs that were
        detected.
        """
        kept = self._kept
        found = []
        for trial, outcome in self._make([Trial(bug, kept[bug.name]) for bug in bugs if bug.name in kept]):
            if outcome.is_failure:
                found.append(trial)
                self._print(trial, outcome)
            else:
                print(f"seed {trial.seed:3d}    no longer detects: {trial.bug.name}", flush=True)
        without = {trial.key: trial for trial in [Trial(*each[:2], is_planted=False) for each in found]}
        for _ in self._make(list(without.values())):
            pass
        return [trial.bug.name for trial in found if self._passes(trial)]

    def search(self, bug: Mutation, seeds: int, seconds: float) -> bool:
        """Try a bug with other seeds, until one detects it or the time is up. Return whether one did."""
        order, end = search_order(bug, self._kept, seeds), time.monotonic() + seconds
        while order and time.monotonic() < end:
            now, order = order[: self._jobs], order[self._jobs :]
            outcomes = list(self._make([Trial(bug, seed) for seed in now]))
            for trial, outcome in sorted(outcomes, key=lambda each: now.index(each[0].seed)):
                if outcome.is_failure and self._passes(trial):
                    self._print(trial, outcome)
                    self._kept[bug.name] = trial.seed
                    if self._keep:
                        write_kept(self._kept)
                    return True
        return False

    def _passes(self, trial: Trial) -> bool:
        """Whether the same run passes without the bug."""
        without = trial._replace(is_planted=False)
        ((_, outcome),) = self._make([without])
        if outcome.is_failure and without.key not in self.broken:
            command = f"python -m simulator --like {shlex.quote(trial.bug.name)} --seed {trial.seed} --trace"
            self.broken[without.key] = command
            print(f"seed {trial.seed:3d}    FAILS WITHOUT A BUG: {outcome.verdict}: {outcome.text}")
            print(*(f"            {fault}" for fault in outcome.faults), sep="\n")
            print(f"            repeat with: {command}", flush=True)
        return not outcome.is_failure

    def _make(self, trials: Sequence[Trial]) -> Iterator[tuple[Trial, Outcome]]:
        """Run the trials that have no saved outcome, and yield every trial with its outcome as soon as that
        is known."""
        running = {}
        for trial in trials:
            known = self._notes.outcomes.get(trial.key)
            if known is None:
                running[self._pool.submit(attempt, trial)] = trial
            else:
                yield trial, known
        for future in as_completed(running):
            trial = running[future]
            self._notes.add(trial.key, future.result())
            yield trial, future.result()

    def _print(self, trial: Trial, outcome: Outcome) -> None:
        kept = self._kept.get(trial.bug.name)
        news = "" if trial.seed == kept else f" (kept is {'none' if kept is None else kept}: --keep)"
        print(f"seed {trial.seed:3d}    {trial.bug.name}: {outcome}{news}", flush=True)


def run_all(
    seeds: int, only: str = "", *, jobs: int = 1, keep: bool = False, part: tuple[int, int] = (1, 1)
) -> list[str]:
    """Plant every bug, and print which seed detects it.

    Args:
        seeds: how many seeds to try, starting at 0, for a bug that no kept seed detects.
        only: plant only bugs with this text in their name.
        jobs: the number of worker processes.
        keep: whether to save the seeds that detect the bugs.
        part: (i, n) plants only the i-th of n consecutive parts of these bugs, counted from 1.

    Returns:
        The names of undetected bugs, and the commands of runs that fail without a bug.

    Raises:
        PatchFailed: no bug has such a name.
    """
    begin = time.monotonic()
    chosen = [mutation for mutation in catalogue.MUTATIONS if only in mutation.name]
    if not chosen:
        raise PatchFailed(f"no planted bug has {only!r} in its name")
    # Give each part a contiguous slice of the catalogue. Adjacent bugs often share their control run (the
    # same seed without the bug), which then runs in only one part.
    number, parts = part
    chosen = chosen[len(chosen) * (number - 1) // parts : len(chosen) * number // parts]
    wrong = _inapplicable(chosen)
    bugs = [bug for bug in chosen if bug.name not in wrong]
    kept = read_kept()
    with ExitStack() as stack:
        pool = worker_pool(jobs)
        stack.callback(pool.shutdown, cancel_futures=True)
        hunt = Hunt(pool, jobs, kept, keep=keep)
        found = set(hunt.try_kept(bugs))
        short_s = SEARCH_S * _SHORT_SEARCH
        left = [bug for bug in bugs if bug.name not in found and not hunt.search(bug, seeds, short_s)]
        for bug in left:
            if not hunt.search(bug, seeds, SEARCH_S - short_s):
                wrong.append(bug.name)
                print(f"NOT FOUND   {bug.name}", flush=True)
    if keep:
        write_kept({name: seed for name, seed in kept.items() if name not in wrong})
    NOTES.unlink(missing_ok=True)
    minutes = (time.monotonic() - begin) / 60
    print(f"{len(chosen) - len(wrong)} of {len(chosen)} planted bugs were found, in {minutes:.0f} minutes")
    for name in wrong:
        print(f"not found: {name}")
    for command in hunt.broken.values():
        print(f"fails without a bug: {command}")
    return [*wrong, *hunt.broken.values()]


def _inapplicable(bugs: Sequence[Mutation]) -> list[str]:
    """Return the names of the bugs that no longer apply because the source has changed."""
    found = []
    for bug in bugs:
        try:
            check_applies(bug)
        except (PatchFailed, SyntaxError) as error:
            found.append(bug.name)
            print(f"DOES NOT APPLY  {error}", flush=True)
    return found


def read_kept() -> dict[str, int]:
    """Return the saved seeds, which map each planted bug's name to a seed that detects it."""
    kept: dict[str, int] = json.loads(KEPT_SEEDS.read_text(encoding="utf-8"))
    return kept


def write_kept(kept: Mapping[str, int]) -> None:
    """Save the seeds in catalogue order, omitting bugs that no longer exist."""
    names = [mutation.name for mutation in catalogue.MUTATIONS]
    text = json.dumps({name: kept[name] for name in names if name in kept}, indent=2)
    KEPT_SEEDS.write_text(text + "\n", encoding="utf-8")


def search_order(bug: Mutation, kept: Mapping[str, int], seeds: int) -> list[int]:
    """Return the seeds to try: the bug's own kept seed, then those of bugs with the same faults and settings,
    then the seeds from 0 upwards."""
    alike = [
        each.name for each in catalogue.MUTATIONS if (each.faults, each.profile) == (bug.faults, bug.profile)
    ]
    known = [kept[name] for name in (bug.name, *alike) if name in kept]
    return list(dict.fromkeys([*known, *(seed for seed in range(seeds) if not is_large(seed))]))

"""Lists the pieces of ``make test-all`` and ``make release-check``.

Most pieces take at most about ten minutes on two cores. Both commands run the same regression tests, and
differ only in how much they explore at random.
"""

from __future__ import annotations

import contextlib
import json
import math
import random
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from tools.all_tests import dependencies
from tools.all_tests.results import FOLDER, ROOT, Files, Piece
from tools.all_tests.runner import piece_environment
from tools.release import earlier_tests

TESTS_SECONDS: Final = 400
"""The estimated duration of a piece of tests. The rest of the ten minutes allows for wrong estimates."""
SEEDS_PER_PIECE: Final = 25
PLANTED_PARTS: Final = 12
FUZZ_PARTS: Final = 3
SOAK_MINUTES: Final = 60
KAFKA_APPLICATIONS: Final = ("flink-1.20", "flink-2.3", "flink-event-time", "spark", "debezium", "quix")
SHORT_RUNS: Final = {
    "kubernetes": "test_1_installation or last_release",
    "machines": "names_each_machine or commands_in_the_header or last_release",
}
"""The tests of an installation and of the upgrade from the last release, on each platform."""

RELEASE_FUZZ_INPUTS: Final = 200
RELEASE_WORLD_MINUTES: Final = 15
RELEASE_SOAK_MINUTES: Final = 35
"""A run of less than 30 minutes does not judge growth, because the caches are still filling."""
_NEW_SEEDS: Final = range(1_000_000, 1_000_000_000)
"""The range from which the release check draws seeds. ``make test-all`` runs the seeds from 0 upwards."""

Estimates = Mapping[str, Mapping[str, float]]
"""Maps "unit" and "ray" to the estimated seconds of such tests in each file."""


class CollectionFailed(Exception):
    """pytest cannot collect the tests, so they cannot be split into pieces."""


@dataclass(frozen=True)
class Settings:
    """The variables of the Makefile that decide which pieces there are and what they test."""

    ray: bool
    jepsen: bool
    kubernetes: bool
    machines: bool
    seeds: int
    seed: int
    minutes: str
    inputs: int


def estimate_tests(tree: str) -> Estimates:
    """Collect all tests and return their estimated durations. The result is cached for this tree of files."""
    path = ROOT / FOLDER / f"estimates-{tree}.json"
    with contextlib.suppress(FileNotFoundError):
        cached: Estimates = json.loads(path.read_text())
        return cached
    print("collecting the tests", flush=True)
    for outdated in path.parent.glob("estimates-*.json"):
        outdated.unlink(missing_ok=True)
    # Two commands may collect at the same time. With a shared draft, one would remove the other's.
    with tempfile.TemporaryDirectory(dir=path.parent) as folder:
        draft = Path(folder, path.name)
        command = [sys.executable, "-m", "pytest", "-qqq", "--collect-only", f"--write-estimates={draft}"]
        command += ["-p", "tools.all_tests.pytest_parts", "--ignore=tests/style"]
        done = subprocess.run(
            command, cwd=ROOT, env=piece_environment(), capture_output=True, text=True, check=False
        )
        if done.returncode:
            raise CollectionFailed(done.stdout + done.stderr)
        estimates: Estimates = json.loads(draft.read_text())
        draft.replace(path)
    return estimates


def list_pieces(settings: Settings, estimates: Estimates) -> list[Piece]:
    """Return the pieces of ``make test-all``, beginning with those that most often find a fault."""
    pieces = _regression_pieces(settings, estimates)
    pieces += [_short_run_piece(platform) for platform in _platforms(settings)]
    pieces += [
        make_piece(f"fuzz-{part}", "fuzz", Files(), INPUTS=settings.inputs, PART=f"{part}/{FUZZ_PARTS}")
        for part in range(1, FUZZ_PARTS + 1)
    ]
    pieces.append(make_piece("world", "world", SEED=settings.seed, MINUTES=settings.minutes))
    if settings.ray:
        pieces.append(make_piece("soak", "soak", MINUTES=SOAK_MINUTES))
    pieces += _year_pieces(settings.seed)
    pieces += _generated_pieces(settings.seed)
    pieces += _seed_pieces(settings.seeds)
    pieces += _planted_pieces()
    if settings.jepsen:
        pieces += [make_piece(name, name) for name in ("jepsen-plain", "jepsen-tls")]
        pieces.append(make_piece("jepsen-world", "jepsen-world", SEED=settings.seed))
    return pieces


def list_release_pieces(settings: Settings, estimates: Estimates, version: str) -> list[Piece]:
    """Return the pieces of the release check: all regression tests and planted bugs, and samples of the
    random runs. Jepsen is left out, because its jars cannot be had everywhere.

    The version that is being released selects the samples. Each release therefore gets other seeds, and a
    seed that has failed is run again after the fix.
    """
    seed = random.Random(version).choice(_NEW_SEEDS)
    pieces = [
        *_regression_pieces(settings, estimates),
        make_piece("new-seeds", "seeds", SEEDS=SEEDS_PER_PIECE, ARGS=f"--seed {seed}"),
        *_generated_pieces(seed),
        *_planted_pieces(),
        *_year_pieces(seed),
        make_piece("short-fuzz", "fuzz", Files(), INPUTS=RELEASE_FUZZ_INPUTS),
        make_piece("world", "world", SEED=seed, MINUTES=RELEASE_WORLD_MINUTES),
    ]
    if settings.ray:
        pieces.append(make_piece("soak", "soak", MINUTES=RELEASE_SOAK_MINUTES))
    return pieces


def _regression_pieces(settings: Settings, estimates: Estimates) -> list[Piece]:
    """Return the pieces that are never sampled: all of pytest's tests, and the runs with other systems."""
    pieces = [make_piece("static", "static", Files()), *_test_pieces("unit", "unit", estimates["unit"])]
    if settings.ray:
        files = {name: s for name, s in estimates["ray"].items() if not name.startswith("tests/platform/")}
        pieces += [
            *_test_pieces("ray", "ray-tests", files),
            make_piece("platform", "platform", dependencies.of_tests("platform")),
        ]
    for platform in _platforms(settings):
        pieces += _full_run_pieces(platform)
    pieces += _earlier_pieces(settings)
    pieces += [make_piece(name, name, Files()) for name in ("lowest-others", "lowest-tables")]
    pieces += [make_piece(f"kafka-apps-{name}", "kafka-apps", ARGS=name) for name in KAFKA_APPLICATIONS]
    return pieces


def _platforms(settings: Settings) -> list[str]:
    """Return the names of the platforms that are tested, out of "kubernetes" and "machines"."""
    return [name for name in SHORT_RUNS if settings.ray and getattr(settings, name)]


def _short_run_piece(platform: str) -> Piece:
    """Return the part of a platform's full run that ``make test-all`` repeats after any change."""
    selection = f"-k '{SHORT_RUNS[platform]}'"
    return make_piece(f"{platform}-short", platform, dependencies.of_tests(platform), ARGS=selection)


def _full_run_pieces(platform: str) -> Iterator[Piece]:
    """Yield a piece for each test file of a platform. A file is not split, because its tests share an
    installation.
    """
    for path in sorted((ROOT / "tests" / platform).glob("test_*.py")):
        name = path.stem.replace("test", platform, 1).replace("_", "-")
        yield make_piece(name, platform, dependencies.of_platform(platform), ARGS=f"-k {path.name}")


def _earlier_pieces(settings: Settings) -> list[Piece]:
    """Return the pieces that run the last release's tests of the public API against the present code."""
    pieces = [
        make_piece(f"earlier-{folder}", "earlier-tests", TESTS=f"tests/{folder}")
        for folder in earlier_tests.FOLDERS
    ]
    if settings.ray:
        files = " ".join(f"tests/ray/test_{name}.py" for name in earlier_tests.ON_RAY)
        pieces.append(make_piece("earlier-ray", "earlier-ray-tests", TESTS=files))
    return pieces


def make_piece(name: str, target: str, files: Files | None = None, **variables: object) -> Piece:
    """Return a piece that runs a target of the Makefile with these variables.

    By default, the piece depends on all code, and on no page and no test file.
    """
    command = "make", target, *(f"{key}={value}" for key, value in variables.items())
    return Piece(name, command, files=dependencies.of_program() if files is None else files)


def _generated_pieces(seed: int) -> list[Piece]:
    """Return the runs of generated client programs and schemas, which begin at this seed."""
    return [
        make_piece(name, name, SEED=seed) for name in ("programs-asyncio", "programs-blocking", "schemas")
    ]


def _planted_pieces() -> list[Piece]:
    return [
        make_piece(f"planted-{part:02}", "planted", PART=f"{part}/{PLANTED_PARTS}")
        for part in range(1, PLANTED_PARTS + 1)
    ]


def _year_pieces(seed: int) -> list[Piece]:
    """Return two simulated years. Each never restarts one half of its clients, so that their leaks show."""
    return [make_piece(f"year-{number + 1}", "year", SEED=seed + number) for number in range(2)]


def _test_pieces(prefix: str, target: str, seconds_by_file: Mapping[str, float]) -> Iterator[Piece]:
    """Yield the pieces of each folder in ``tests``. The files that are in no folder share a piece."""
    seconds_by_folder: dict[str, float] = defaultdict(float)
    for file, seconds in sorted(seconds_by_file.items()):
        _, *folders, _ = Path(file).parts
        seconds_by_folder[folders[0] if folders else ""] += seconds
    for folder, seconds in seconds_by_folder.items():
        name = f"{prefix}-{folder or 'top-level'}"
        tests = f"tests/{folder or 'test_*.py'}"
        parts, files = math.ceil(seconds / TESTS_SECONDS), dependencies.of_tests(folder)
        if parts == 1:
            yield make_piece(name, target, files, TESTS=tests)
        else:
            for part in range(1, parts + 1):
                yield make_piece(f"{name}-{part}", target, files, TESTS=tests, PART=f"{part}/{parts}")


def _seed_pieces(seeds: int) -> Iterator[Piece]:
    """Yield the ranges of seeds, and a check that every kind of fault and event happened in one of them."""
    ranges, files = [], []
    for first in range(0, seeds, SEEDS_PER_PIECE):
        count = min(SEEDS_PER_PIECE, seeds - first)
        name = f"seeds-{first:03}-{first + count - 1:03}"
        files.append(f"{FOLDER}/{name}.counts")
        ranges.append(
            make_piece(name, "seeds", SEEDS=count, ARGS=f"--seed {first} --save-counts {files[-1]}")
        )
    yield from ranges
    if ranges:
        check = make_piece("seeds-coverage", "seeds", ARGS=f"--check-counts {' '.join(files)}")
        yield replace(check, needs=tuple(ranges))

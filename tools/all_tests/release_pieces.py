"""Lists the pieces of ``make release-check``, which has every kind of test but only samples the long ones."""

from __future__ import annotations

import random
from typing import Final

from tools.all_tests.pieces import KAFKA_APPLICATIONS, SEEDS_PER_PIECE, Settings, make_piece, year_pieces
from tools.all_tests.results import Piece

UNIT_SAMPLES: Final = 12
"""The check runs one in this many of the tests without Ray, in addition to the quick tests."""
RAY_SAMPLES: Final = 10
PLANTED_PARTS: Final = 24
FUZZ_INPUTS: Final = 200
WORLD_MINUTES: Final = 3
SOAK_MINUTES: Final = 5
_NEW_SEEDS: Final = range(1_000_000, 1_000_000_000)
"""The range from which seeds are drawn. ``make test-all`` runs the seeds from 0 upwards."""


def list_release_pieces(settings: Settings, digest: str) -> list[Piece]:
    """Return the pieces of the release check, beginning with those that most often find a fault.

    The digest of the project's files selects the samples. An interrupted check therefore continues with the
    same ones, and each release gets others.
    """
    rng = random.Random(digest)
    unit, ray, planted = (f"{rng.randint(1, n)}/{n}" for n in (UNIT_SAMPLES, RAY_SAMPLES, PLANTED_PARTS))
    seed, application = rng.choice(_NEW_SEEDS), rng.choice(KAFKA_APPLICATIONS)
    pieces = [
        make_piece("test", "test", RAY="yes" if settings.ray else "no"),
        make_piece("upgrade", "unit", TESTS="tests/compat"),
        make_piece("unit-sample", "unit", SAMPLE=unit),
        make_piece("new-seeds", "seeds", SEEDS=SEEDS_PER_PIECE, ARGS=f"--seed {seed}"),
        make_piece("planted-sample", "planted", PART=planted),
        *year_pieces(seed),
    ]
    if settings.ray:
        pieces += [
            make_piece("upgrade-on-ray", "ray-tests", TESTS="tests/compat"),
            make_piece("ray-sample", "ray-tests", SAMPLE=ray),
            make_piece("platform", "platform"),
            make_piece("short-soak", "soak", MINUTES=SOAK_MINUTES),
        ]
        if settings.kubernetes:
            pieces.append(make_piece("kubernetes", "kubernetes"))
        if settings.machines:
            pieces.append(make_piece("machines", "machines"))
    pieces += [
        make_piece("short-fuzz", "fuzz", INPUTS=FUZZ_INPUTS),
        make_piece("short-world", "world", SEED=seed, MINUTES=WORLD_MINUTES),
        *(make_piece(name, name) for name in ("lowest-others", "lowest-tables")),
        make_piece(f"kafka-apps-{application}", "kafka-apps", ARGS=application),
    ]
    if settings.jepsen:
        pieces.append(make_piece("jepsen-plain", "jepsen-plain"))
    return pieces

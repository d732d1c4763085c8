"""Routine maintenance on Kubernetes loses no record and does not weaken the cluster.

``PLATFORM_SEEDS="7 8" pytest -s tests/platform/test_maintenance.py`` runs other seeds and shows their steps.
"""

from __future__ import annotations

import contextlib
import os
import random
import tempfile
import time
from pathlib import Path

import pytest
from earlier_code import ROOT, code_of

from tests.platform.kubernetes import Kubernetes, can_run_containers
from tests.platform.maintenance import Maintenance
from tests.platform.sequences import STEP_SECONDS, draw

SEEDS = [int(seed) for seed in (os.environ.get("PLATFORM_SEEDS") or "1 2 3 4 5").split()]
UPGRADE_FROM = "e9b9f508"
"""A commit whose brokers do not stop cleanly on SIGTERM, and whose controller empties every draining node."""


@pytest.mark.parametrize("first", [1, 6, 98])
def test_five_consecutive_seeds_cover_every_step(first: int) -> None:
    sequences = [draw(seed) for seed in range(first, first + 5)]
    assert {step for each in sequences for step in each.steps} == set(STEP_SECONDS)
    assert any(each.take_over and "power_cut" in each.steps for each in sequences)


@pytest.mark.ray
@pytest.mark.filterwarnings("ignore")
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("seed", SEEDS)
def test_a_sequence_of_maintenance(seed: int, tmp_path: Path) -> None:
    if not can_run_containers():
        pytest.skip("needs unshare, and permission to create process and mount namespaces")
    sequence = draw(seed)
    print(f"\nseed {seed}: {sequence}; logs are in {tmp_path}")
    image = code_of(UPGRADE_FROM, tmp_path / "earlier") if "upgrade" in sequence.steps else ROOT
    options = ["--archive", (tmp_path / "archive").as_uri(), "--take-over"] if sequence.take_over else []
    began = time.monotonic()
    with (
        tempfile.TemporaryDirectory(prefix="ray-") as mounts,
        contextlib.closing(
            Maintenance(Kubernetes(tmp_path, Path(mounts), image), random.Random(seed))
        ) as cluster,
    ):
        for step in ("start", *sequence.steps):
            getattr(cluster, step)(*(options if step == "start" else []))
            records = cluster.check()
            print(f"{time.monotonic() - began:4.0f} s  {step}: all {records} acknowledged records are there")

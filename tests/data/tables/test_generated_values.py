"""Loads the values of generated schemas into each format of table. See ``tests/schemas/generated``."""

from __future__ import annotations

from collections import Counter

import pytest

from raftlog.testing import LocalCluster
from tests.schemas.generated.checks import FORMATS, TABLES, Loader


@pytest.mark.parametrize("seeds", [range(1, 2), pytest.param(range(2, 30), marks=pytest.mark.slow)])
def test_a_table_has_each_value_or_a_dead_letter(tmp_path, seeds) -> None:
    counts = Counter()
    with LocalCluster(data_dir=str(tmp_path / "broker")) as cluster:
        loader = Loader(cluster.log, tmp_path)
        for seed in seeds:
            for name, draw_case in FORMATS.items():
                print(f"--formats {name} --first-seed {seed}")
                loader.check(draw_case(seed), TABLES, counts)
    assert all(counts[f"rows in {table}"] for table in TABLES)

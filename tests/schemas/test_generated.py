"""Generated schemas: a value that raftlog reads and writes again is equal for the format's own library.

``python -m tests.schemas.generated`` checks any number of further seeds.
"""

from __future__ import annotations

from collections import Counter

import pytest

from raftlog.testing import LocalCluster
from tests.schemas.generated.checks import FORMATS, TABLES, Loader, check_copy


@pytest.mark.parametrize("seeds", [range(1, 16), pytest.param(range(16, 300), marks=pytest.mark.slow)])
@pytest.mark.parametrize("name", FORMATS)
def test_a_copy_is_equal_or_rejected(name, seeds) -> None:
    counts = Counter()
    for seed in seeds:
        print(f"--formats {name} --first-seed {seed}")
        check_copy(FORMATS[name](seed), counts)
    assert counts["values copied"] > 5 * counts["values rejected"]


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

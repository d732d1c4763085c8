"""Generated schemas: a value that raftlog reads and writes again is equal for the format's own library.

``python -m tests.schemas.generated`` checks any number of further seeds.
"""

from collections import Counter

import pytest

from tests.schemas.generated.checks import FORMATS, check_copy


@pytest.mark.parametrize("seeds", [range(1, 16), pytest.param(range(16, 600), marks=pytest.mark.slow)])
@pytest.mark.parametrize("name", FORMATS)
def test_a_copy_is_equal_or_rejected(name, seeds) -> None:
    counts = Counter()
    for seed in seeds:
        print(f"--formats {name} --first-seed {seed}")
        check_copy(FORMATS[name](seed), counts)
    assert counts["values copied"] > 5 * counts["values rejected"]

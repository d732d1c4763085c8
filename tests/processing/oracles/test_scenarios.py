"""Random windows and joins give the results of plain loops, through crashes, rewinds and changed programs.

To repeat a seed or to try new ones, run ``python -m tests.processing.oracles --first SEED --count N``.
"""

import pytest

from tests.processing.oracles.scenario import KINDS, Scenario


@pytest.mark.quick_cases(0, 11, 16)
@pytest.mark.parametrize("seed", range(5 * len(KINDS)))
def test_a_random_pipeline_equals_its_oracle(seed):
    assert Scenario(seed).run()["results"]

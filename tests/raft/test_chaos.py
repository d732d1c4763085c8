"""Raft's safety properties with lost, duplicated and reordered messages, crashes and slow disks."""

import pytest

from tests.raft.chaos import Chaos

pytestmark = pytest.mark.slow

SEEDS_PER_TEST = 25


@pytest.mark.parametrize("first", range(0, 300, SEEDS_PER_TEST))
def test_safety_holds_after_every_step_and_progress_returns(first: int) -> None:
    for seed in range(first, first + SEEDS_PER_TEST):
        try:
            Chaos(seed).run(500)
        except AssertionError as error:
            error.add_note(f"seed {seed}")
            raise

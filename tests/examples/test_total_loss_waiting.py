"""Tests how examples/total_loss.py waits for the archive, without Ray."""

import runpy
import time
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

EXAMPLE = Path(__file__).parents[2] / "examples/total_loss.py"


def test_a_slow_description_does_not_make_the_archive_seem_newer(monkeypatch) -> None:
    wait_until_saved = runpy.run_path(str(EXAMPLE))["wait_until_saved"]
    clock = Mock(return_value=0.0)
    ages_s = [1, 0]

    def describe_cluster() -> SimpleNamespace:
        # The broker responds at once, but its response takes five seconds to arrive.
        broker = SimpleNamespace(unsaved_s=ages_s.pop(0))
        clock.return_value += 5
        return SimpleNamespace(brokers=[broker])

    with monkeypatch.context() as patches:
        patches.setattr(time, "monotonic", clock)
        patches.setattr(time, "sleep", Mock())
        wait_until_saved(SimpleNamespace(describe_cluster=describe_cluster))
    assert not ages_s, "the first response describes an archive from before the wait"

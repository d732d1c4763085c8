"""Settings and marks for all tests."""

from __future__ import annotations

import os
import signal
import tempfile
from collections.abc import Generator
from functools import cache
from pathlib import Path

import pytest
import typer.main
import typer.testing
from hypothesis import HealthCheck, settings

from tests.random_inputs import MORE, recombined

EVERYDAY = Path(__file__).parent / "ray" / "test_everyday.py"

# An example that takes long on a busy machine is no failure.
_PATIENT = {"deadline": None, "suppress_health_check": [HealthCheck.too_slow]}
settings.register_profile("same", derandomize=True, **_PATIENT)
settings.register_profile("new", print_blob=True, **_PATIENT)
settings.register_profile("long", max_examples=20_000, print_blob=True, **_PATIENT)
settings.load_profile("same")  # unless the command line says --hypothesis-profile=new or long


@pytest.hookimpl(wrapper=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> Generator[None, object, object]:
    """With INPUTS=20000 a test of a parser gets so many more inputs."""
    if not MORE or pyfuncitem.get_closest_marker("parser") is None:
        return (yield)
    with recombined(pyfuncitem.obj, MORE):
        return (yield)


def pytest_configure(config: pytest.Config) -> None:
    """Set up what the processes that tests start inherit.

    Clusters leave no notes with whoever runs the tests: their nodes have a state folder of their own. Ctrl-C
    works also if a shell has started the tests in the background, where it lets everything ignore SIGINT.
    """
    signal.signal(signal.SIGINT, signal.default_int_handler)
    state = tempfile.TemporaryDirectory(prefix="raftlog-state-", ignore_cleanup_errors=True)
    os.environ["RAFTLOG_STATE_DIR"] = state.name
    config.add_cleanup(state.cleanup)
    # Typer builds all commands anew for each one that a test runs, which takes longer than most of them.
    typer.testing._get_command = typer.main.get_command = cache(typer.main.get_command)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Of the tests on a real Ray, `make test` runs those of one file. It leaves out the long ones, too."""
    long = set(Path(__file__).with_name("long.txt").read_text(encoding="utf-8").splitlines())
    for item in items:
        if item.nodeid in long or (item.get_closest_marker("ray") and item.path != EVERYDAY):
            item.add_marker(pytest.mark.slow)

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

# Disable Hypothesis's time limits, because a slow example on a busy machine is not a failure.
_PATIENT = {"deadline": None, "suppress_health_check": [HealthCheck.too_slow]}
settings.register_profile("same", derandomize=True, **_PATIENT)
settings.register_profile("new", print_blob=True, **_PATIENT)
settings.register_profile("long", max_examples=20_000, print_blob=True, **_PATIENT)
settings.load_profile("same")  # Override this default with --hypothesis-profile=new or long.


@pytest.hookimpl(wrapper=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> Generator[None, object, object]:
    """Run the tests marked ``parser`` with extra inputs if INPUTS is set. For example, INPUTS=20000 adds
    20,000.
    """
    if not MORE or pyfuncitem.get_closest_marker("parser") is None:
        return (yield)
    with recombined(pyfuncitem.obj, MORE):
        return (yield)


def pytest_configure(config: pytest.Config) -> None:
    """Set up the environment that child processes of the tests inherit.

    Test clusters get a temporary state folder, so that they leave no files in the developer's own. The SIGINT
    handler is reset, because a shell that starts the tests in the background makes them ignore SIGINT.
    """
    signal.signal(signal.SIGINT, signal.default_int_handler)
    state = tempfile.TemporaryDirectory(prefix="raftlog-state-", ignore_cleanup_errors=True)
    os.environ["RAFTLOG_STATE_DIR"] = state.name
    config.add_cleanup(state.cleanup)
    # Cache Typer's command tree. Typer would rebuild it for every command that a test runs, which takes
    # longer than most commands do.
    typer.testing._get_command = typer.main.get_command = cache(typer.main.get_command)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Mark as slow all Ray tests outside test_everyday.py, and the cases that ``slow_cases`` names."""
    named, collected = set(), set()
    for item in items:
        cases = item.get_closest_marker("slow_cases")
        test, _, case = item.nodeid.removesuffix("]").partition("[")
        collected.add((test, case))
        named.update((test, each) for each in (cases.args if cases else ()))
        if (test, case) in named or (item.get_closest_marker("ray") and item.path != EVERYDAY):
            item.add_marker(pytest.mark.slow)
    # If the command line or --last-failed selects single cases, the others were never collected.
    is_complete = not config.getoption("lf") and not any("::" in each for each in config.args)
    if is_complete and (unknown := named - collected):
        raise pytest.UsageError(f"slow_cases names cases that do not exist: {sorted(unknown)}")

"""Settings and marks for all tests."""

from __future__ import annotations

import gc
import os
import signal
import sys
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
_GC_THRESHOLD = (10_000, 10, 10)
"""Simulated clusters create many short-lived objects, so Python's default of 700 collects far too often."""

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
    config.addinivalue_line("markers", "quick_cases(*ids): all other cases of a parametrized test are slow")
    signal.signal(signal.SIGINT, signal.default_int_handler)
    state = tempfile.TemporaryDirectory(prefix="raftlog-state-", ignore_cleanup_errors=True)
    os.environ["RAFTLOG_STATE_DIR"] = state.name
    config.add_cleanup(state.cleanup)
    # Cache Typer's command tree. Typer would rebuild it for every command that a test runs, which takes
    # longer than most commands do.
    typer.testing._get_command = typer.main.get_command = cache(typer.main.get_command)
    # The oldest supported Hypothesis lacks this module, so importing it would break `make lowest`.
    providers = sys.modules.get("hypothesis.internal.conjecture.providers")
    if providers and config.getoption("hypothesis_profile") in (None, "same"):
        # Hypothesis parses every imported module of the project for constants to use in examples. That is
        # slow in a new clone, and a change to any module could change the examples of an unrelated test.
        providers.is_local_module_file = lambda path: False


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector away from the modules and test items, which live until the process exits.

    Scanning them again and again would take an eighth of the tests' processor time.
    """
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.set_threshold(*_GC_THRESHOLD)
        gc.enable()


def pytest_unconfigure() -> None:
    """Keep the producers that tests have abandoned on purpose from delaying or failing pytest's exit."""
    ending = sys.modules.get("raftlog.client.cluster.ending")
    if ending is not None:
        ending.has_stopped = lambda _cluster_id: True
        ending.set_exit_code = lambda: None


@pytest.hookimpl(tryfirst=True)  # Run before the test's fixtures.
def pytest_runtest_setup() -> None:
    """Keep this process from starting a Ray cluster by accident, as ``raftlog.start()`` does if none runs.

    Such a cluster would lack the environment of ``ray_nodes.keep_to_itself``, and contact other hosts.
    """
    if (module := sys.modules.get("ray._private.node")) is not None:
        module.Node.start_head_processes = _refuse_to_start_ray


def _refuse_to_start_ray(node: object) -> None:
    raise AssertionError("this test needs a Ray cluster, but none is attached: use ray_nodes.ray_of_all()")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Add the ``slow`` mark to Ray tests outside test_everyday.py, and to some cases of parametrized tests.

    A case is slow if its test's ``slow_cases`` mark lists it, or if its test's ``quick_cases`` mark omits it.
    """
    named, collected = set(), set()
    for item in items:
        test, _, case = item.nodeid.removesuffix("]").partition("[")
        slow, quick = _named_cases(item, "slow_cases"), _named_cases(item, "quick_cases")
        collected.add((test, case))
        named.update((test, each) for each in slow | quick)
        needs_ray = item.get_closest_marker("ray") is not None
        if case in slow or (quick and case not in quick) or (needs_ray and item.path != EVERYDAY):
            item.add_marker(pytest.mark.slow)
    # Check the case names in the marks only if all cases were collected. With --last-failed or a test id on
    # the command line, valid names would appear to be unknown.
    is_complete = not config.getoption("lf", False) and not any("::" in each for each in config.args)
    if is_complete and (unknown := named - collected):
        raise pytest.UsageError(f"slow_cases or quick_cases names cases that do not exist: {sorted(unknown)}")


def _named_cases(item: pytest.Item, mark_name: str) -> set[str]:
    mark = item.get_closest_marker(mark_name)
    return set(map(str, mark.args)) if mark else set()

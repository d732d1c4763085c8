"""Provides each module with brokers that run outside Ray. Tests marked ``ray`` add a Ray for Ray Data."""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from pathlib import Path

import pytest
from ray_nodes import ray_of_all

import raftlog
from raftlog.testing import LocalCluster

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    import ray
    import ray.data


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    here = f"{Path(__file__).parent}/"
    for item in items:
        # Compare strings, because pathlib is slow for thousands of items.
        if str(item.path).startswith(here):
            # Ignore Ray's warnings about its own unclosed files and deprecations. raftlog's warnings are
            # still errors in the other test folders.
            item.add_marker(pytest.mark.filterwarnings("ignore"))


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(brokers=1) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def log(cluster: LocalCluster) -> raftlog.Log:
    return cluster.log


@pytest.fixture(scope="session")
def ray_data() -> Iterator[None]:
    """Start a Ray cluster for this test session, with progress output turned off."""
    with ray_of_all():
        context = ray.data.DataContext.get_current()
        context.enable_progress_bars = False
        context.print_on_execution_start = False
        yield

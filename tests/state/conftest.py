"""Provides the partition under test as a fixture."""

import pytest

from tests.state.partition_group import Group


@pytest.fixture
def group() -> Group:
    return Group()

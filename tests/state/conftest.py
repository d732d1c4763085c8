"""Provides the partition under test as a fixture."""

from __future__ import annotations

import pytest

from tests.state.partition_group import Group


@pytest.fixture
def group() -> Group:
    return Group()

"""Fixtures for the client's tests."""

from collections.abc import Iterator

import pytest

from tests.client.fake_cluster import SimWorld


@pytest.fixture
def world() -> Iterator[SimWorld]:
    """Provide three fake brokers that run in virtual time."""
    made = SimWorld()
    yield made
    made.close()

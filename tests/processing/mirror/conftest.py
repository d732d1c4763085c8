"""Replaces the fixture ``world`` with one that has a simulated Kafka."""

import pytest

from tests.processing.mirror.mirror_kit import MirrorWorld


@pytest.fixture
def world():
    with MirrorWorld() as world, world.kafka.serving_mirrors():
        yield world

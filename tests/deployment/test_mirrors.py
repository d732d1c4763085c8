"""A deployed mirror is well only while it reads from Kafka, even if there is nothing to copy."""

import pytest

from simulator.environment.outside_kafka import SETTINGS, OutsideKafka

pytestmark = pytest.mark.slow


@pytest.fixture
def kafka():
    with (kafka := OutsideKafka(1)).serving_mirrors():
        yield kafka


def mirroring(settings):
    async def program(log):
        await (await log.mirror("in", settings)).wait()

    return program


def test_a_version_with_a_wrong_address_is_withdrawn(site, kafka):
    assert site.deploy(mirroring(SETTINGS)) == (0, "version 1 is running")
    code, output = site.deploy(mirroring({"bootstrap.servers": "wrong:9092"}))
    assert (code, site.kit.declaration().current) == (1, 1)
    assert "cannot reach Kafka" in output
    kafka.partitions[0].append(b"1", 0)
    assert site.deploy(mirroring(SETTINGS)) == (0, "version 3 is running")
    assert site.read("in") == [b"1"]


def test_a_quiet_mirror_is_stalled_only_during_a_long_outage(site, kafka):
    kafka.is_down = True
    site.loop.call_later(15, setattr, kafka, "is_down", False)
    assert site.deploy(mirroring(SETTINGS)) == (0, "version 1 is running")
    for is_down in (False, True, False):
        kafka.is_down = is_down
        site.loop.run_for(200)
        assert ["cannot reach Kafka" in each for each in site.problems()] == [True] * is_down
        assert site.kit.status().lag == (None if is_down else 0)

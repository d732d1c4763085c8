"""The manual's recipe for Avro runs against a registry on HTTP, and its deserializer works on Ray actors."""

import pytest
from waiting import PATIENCE_S

import raftlog
from raftlog.schemas import Registry
from tests.ray.ray_kit import url
from tools import manual

__all__ = ["url"]

pytestmark = pytest.mark.slow


def test_actors_regroup_the_records_of_the_recipe(log, url, capsys):
    manual.recipe("avro_registry")["write_and_read"](log, url)
    assert "{'kg': 3}" in capsys.readouterr().out

    log.create_topic("weights")
    source = raftlog.regroup("avro-parcels", key="kg", where=lambda parcel: parcel.value["kg"] > 1)
    settings = {"value_deserializer": Registry(url), "workers": (1, 1), "until": "end"}
    log.process(source, "weights", "weigh", lambda each: b"%d kg" % each.value["kg"], **settings).wait(
        PATIENCE_S
    )
    with log.consumer("weights") as consumer:
        assert [(each.key, each.value) for each in consumer.records(until="end")] == [(b"3", b"3 kg")]

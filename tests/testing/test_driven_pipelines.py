"""``ProcessDriver`` takes the arguments of ``log.process`` as the README writes them."""

import numpy as np
import pydantic
import pytest

import raftlog
from raftlog import agg
from raftlog.errors import DeserializationError, InvalidRecord
from raftlog.testing import ProcessDriver

NOON_MS = 1_700_000_040_000


class Text(pydantic.BaseModel):
    text: str


class Embed:
    def __call__(self, batch):
        return batch | {"vector": np.array([[len(text), len(batch["text"])] for text in batch["text"]])}


@pytest.mark.parametrize("schema", [Text, "json"])
def test_the_readmes_model(schema):
    driver = ProcessDriver(
        source="texts",
        sink="vectors",
        group="embed",
        fn=Embed,
        workers=2,
        schema=schema,
        batch_format="numpy",
        batch_size=2,
        dead_letter_on=InvalidRecord,
    )
    outputs = driver.send_batch([{"text": "a"}, {"text": "bb"}, {"text": "ccc"}], keys=[1, 2, 3])
    assert [(each.topic, each.key, each.json()["vector"]) for each in outputs] == [
        ("vectors", b"1", [1, 2]),
        ("vectors", b"2", [2, 2]),
        ("vectors", b"3", [3, 1]),
    ]
    with pytest.raises(DeserializationError):
        driver.send("not JSON")
    assert len(driver.send({"text": "d"})) == 1


def counting():
    return ProcessDriver(
        source=raftlog.regroup("clicks", key="page"),
        sink="page-totals",
        group="count",
        fn=raftlog.windows.tumbling("1m", {"clicks": agg.count(), "users": agg.approx_distinct("user")}),
        event_time=raftlog.EventTime(lateness="10s", idle="1m"),
        dead_letter_on=InvalidRecord,
        now_ms=NOON_MS + 50_000,
    )


CLOSINGS = {
    "a later record": lambda driver: driver.advance_clock("21s") + driver.send({"page": "/", "user": 1}),
    "the watermark": lambda driver: driver.advance_watermark(NOON_MS + 60_000),
    "idleness": lambda driver: driver.advance_clock("5m"),
    "a drain": lambda driver: driver.drain(),
}


@pytest.mark.parametrize("closing", CLOSINGS)
def test_the_readmes_window(closing):
    driver = counting()
    clicks = [{"page": "/a" if number % 4 else "/b", "user": number % 3} for number in range(100)]
    assert driver.send_batch(clicks, timestamp_ms=NOON_MS + 40_000) == []
    assert driver.state.keys() == {b"/a", b"/b"}
    with pytest.raises(InvalidRecord):
        driver.send({"user": 1})

    assert {each.key: each.json()["value"] for each in CLOSINGS[closing](driver)} == {
        b"/a": {"clicks": 75, "users": 3},
        b"/b": {"clicks": 25, "users": 3},
    }
    if closing != "a drain":
        driver.send({"page": "/a", "user": 1}, timestamp_ms=NOON_MS)
        assert [each.topic for each in driver.late] == ["count.late"]


async def shout_later(record):
    return record.value.upper()


async def shout_in_parts(record):
    yield record.value.upper()


@pytest.mark.parametrize(
    ("fn", "settings"),
    [
        (lambda record: record.value.upper(), {}),
        (lambda record: record.value.upper(), {"order": "none", "threads": 4}),
        (lambda records: [each.value.upper() for each in records], {"batch_size": 8}),
        (
            lambda record: record.value.upper(),
            {"source": raftlog.regroup("in", key=lambda record: record.key)},
        ),
        (shout_later, {}),
        (shout_in_parts, {}),
    ],
)
def test_a_function_without_state(fn, settings):
    (output,) = ProcessDriver(fn, **settings).send("tea", key="ann", timestamp_ms=NOON_MS)
    assert (output.topic, output.key, output.value, output.timestamp_ms) == ("out", b"ann", b"TEA", NOON_MS)

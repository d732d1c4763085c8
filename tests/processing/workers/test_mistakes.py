"""Mistakes in the function or the arguments of ``log.process`` cause an error or a warning."""

from collections import Counter

import pytest

from raftlog.errors import ConfigError, ProcessingFailed, RaftlogError, UnknownTopic
from tests.client.transaction_kit import OTHER, TOPIC
from tests.processing.workers.workers_kit import GROUP, ProcessWorld, expected, upper


def broken(record):
    return record.valeu


@pytest.mark.quick_cases("settings1-3-none")
@pytest.mark.parametrize("order", ["partition", "none"])
@pytest.mark.parametrize(("settings", "times"), [({}, 1), ({"retries": 2}, 3)])
def test_at_most_once_calls_once_unless_retries_are_asked_for(order, settings, times):
    calls = Counter()

    def mail(record):
        calls[record.value] += 1
        raise TimeoutError

    with ProcessWorld() as world:
        world.fill(3)
        world.process(mail, semantics="at-most-once", order=order, **settings)
    assert list(calls.values()) == [times] * 3


@pytest.mark.slow
@pytest.mark.parametrize("order", ["partition", "none"])
def test_on_error_raise_stops_at_the_record_and_a_fixed_function_resumes_there(order):
    with ProcessWorld() as world:
        world.fill(20)
        # Without an order, the random delays decide which record uses up its retries first.
        offset = "0" if order == "partition" else r"\d+"
        with pytest.raises(ProcessingFailed, match=rf"offset {offset}: AttributeError.*valeu") as caught:
            world.process(broken, on_error="raise", order=order)
        assert isinstance(caught.value.__cause__, AttributeError)
        assert world.process(upper, order=order).dead_letters == 0
        assert sorted(world.read(OTHER)) == expected(20)


@pytest.mark.slow
@pytest.mark.parametrize("good", [0, 5, 6])
def test_a_warning_blames_the_code_if_most_records_have_failed(caplog, good):
    with ProcessWorld() as world:
        world.fill(12)
        world.process(lambda record: None if int(record.value) < good else broken(record), retries=0)
    assert ("records so far have become dead letters" in caplog.text) == (good == 0)
    assert ("most of its 12 records, so the code is the likely cause" in caplog.text) == (good < 6)
    assert caplog.text.count("in broken") == 1, "only the first failure should be logged with a traceback"


@pytest.mark.quick_cases("pair")
@pytest.mark.parametrize(
    "returned", [(b"k", b"v"), (b"k", None), [(b"k", b"v")]], ids=["pair", "deletion", "list"]
)
def test_a_tuple_of_key_and_value_is_rejected(returned):
    with ProcessWorld() as world:
        world.fill(3)
        with pytest.raises(RaftlogError, match=r"raftlog.Output\(value, key\) for one record, or a list"):
            world.process(lambda record: returned)
        assert world.process(lambda record: [b"k", b"v"]).records_out == 6


def test_wrong_arguments_raise_or_warn(caplog):
    async def start(source, sink, function):
        async with world.log() as log:
            await log.process(source, sink, GROUP, function).wait(5)

    with ProcessWorld() as world:
        with pytest.raises(ConfigError, match="cannot be called with one record"):
            world.run(start(TOPIC, OTHER, lambda key, value: value))
        with pytest.raises(UnknownTopic):
            world.run(start("nowhere", "nowhere", upper))
    assert "will process its own outputs" in caplog.text
    assert "a log.process worker stopped with an error: there is no topic" in caplog.text, (
        "the error should also be logged, for callers that never call wait()"
    )

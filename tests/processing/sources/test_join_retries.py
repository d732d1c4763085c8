"""A retried record of a join is either joined, or rejected while its dead letter stays."""

import pytest

from raftlog import EventTime, joins
from tests.processing.stateful_stage.state_kit import StateWorld

NAMES = ["in", "right"], "out", "g"


def pair(left, right):
    return b"%s+%s" % (left.value, b"-" if right is None else right.value)


def reject(value):
    def deserialize(raw):
        if raw == value:
            raise ValueError("unreadable")
        return raw

    return deserialize


@pytest.fixture
def world():
    with StateWorld() as world:
        world.ask(lambda log: log.create_topic("right", 1))
        world.write([(b"k", b"L", 2000)])
        world.write([(b"k", b"R", 1000)], "right")
        yield world


def run(world, join, bad=None, until="end"):
    settings = {"event_time": EventTime("5s"), "dead_letter_on": ValueError}
    return world.process(join, until, NAMES, value_deserializer=reject(bad), **settings)


def advance(world, join):
    for topic in NAMES[0]:
        world.write([(topic.encode(), b"later", 20_000)] * 3, topic)
    run(world, join)


def retry(world, topic):
    (outcome,) = world.ask(lambda log: log.retry_dead_letters(topic, "all"))
    return outcome.refusal


def listed(world, topic):
    return [letter.value for letter in world.ask(lambda log: log.dead_letters(topic))]


INTERVAL = joins.interval(pair, before="2s", after="2s")
AS_OF = joins.as_of(pair)
CASES = {
    "left": (INTERVAL, "in", b"L"),
    "right": (INTERVAL, "right", b"R"),
    "left of a left join": (joins.interval(pair, before="2s", after="2s", how="left"), "in", b"L"),
    "left of as_of": (AS_OF, "in", b"L"),
}
cases = pytest.mark.parametrize(("join", "topic", "bad"), CASES.values(), ids=CASES)


@cases
def test_a_record_is_joined_if_it_is_retried_before_the_watermark_passes_it(world, join, topic, bad):
    assert run(world, join, bad).dead_letters == 1
    assert retry(world, topic) is None
    run(world, join, until="drain")
    assert (world.values(), listed(world, topic)) == (["L+R"], [])


@cases
def test_a_record_behind_the_watermark_is_rejected_and_keeps_its_dead_letter(world, join, topic, bad):
    assert run(world, join, bad).dead_letters == 1
    advance(world, join)
    assert "the watermark of group 'g' has passed its time" in retry(world, topic)
    assert listed(world, topic) == [bad]
    assert run(world, join).late == 0


def test_a_row_of_a_table_can_be_retried_behind_the_watermark(world):
    assert run(world, AS_OF, b"R").dead_letters == 1
    advance(world, AS_OF)
    assert retry(world, "right") is None
    run(world, AS_OF)
    world.write([(b"k", b"new", 21_000)])
    run(world, AS_OF, until="drain")
    assert world.values() == ["new+R"]

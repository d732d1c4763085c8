"""Tests what the picture on a group's page contains, and the trend of its lag, with made-up samples."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from raftlog.client.admin.descriptions import (
    DeadLetterCount,
    GroupDescription,
    GroupOffsetDescription,
    ProcessorDescription,
    WorkerDescription,
)
from raftlog.client.admin.event_time import EventTimeDescription
from raftlog.client.admin.queues import QueueDescription
from raftlog.console.flow import describe_flow
from raftlog.console.groups import _growth_per_s
from raftlog.console.sampler import Sample, Sampler
from raftlog.console.series import Series

STAGE = "raftlog.stage.join.payments"


def consumers(name, *sources, metadata="", waited_s=None, **fields):
    offsets = [GroupOffsetDescription(each, 0, 0, 9, 9, metadata, None, waited_s) for each in sources]
    return GroupDescription(name, "stable", 1, "", [], offsets, **fields)


def processor(name, sources, sink, busy=0.1, state="working", for_s=600, late=0, **fields):
    workers = [WorkerDescription("w", "c", state, for_s, None, None, None, busy=busy)]
    time = EventTimeDescription([], late, 0, 0)
    status = ProcessorDescription(
        state, for_s, None, None, None, workers, event_time=time, sources=sources, sink=sink
    )
    return consumers(name, *sources, processor=status, **{"waited_s": 30} | fields)


def flow_of(name, *groups, queues=()):
    topics = [
        "orders",
        "scores",
        "payments",
        "out",
        "other",
        "payments.dead",
        "join.late",
        f"{STAGE}.regrouped",
    ]
    by_name = {each.name: each for each in groups}
    sample = SimpleNamespace(groups=by_name, topics=topics, queues=queues, dead_letters=[])
    flow = describe_flow(by_name[name], sample)
    return flow and (flow["slowest"], {each.stage.group: each for each in flow["nodes"]})


def test_the_picture_has_everything_that_is_connected_and_blames_the_chain() -> None:
    letters = [DeadLetterCount(STAGE, "payments", "payments.dead", 3)]
    slowest, nodes = flow_of(
        "join",
        processor("raftlog.mirror.orders", ("orders",), None),
        processor("model", ("orders",), "scores", busy=0.8),
        processor("sibling", ("orders",), None, busy=1.0),
        processor(STAGE, ("payments",), f"{STAGE}.regrouped", dead_letters=letters, late=2),
        processor("join", ("scores", f"{STAGE}.regrouped"), "out"),
        processor("alert", ("out",), None, busy=1.0),
        consumers("lake", "out", metadata="tables:"),
        consumers("repair", "payments.dead"),
        processor("unrelated", ("other",), None, busy=1.0),
        queues=[QueueDescription("out", "mail", 1, 0, 0, 0, None, {}, 0.0, False, [])],
    )
    assert slowest == "model"
    assert {name: each.kind for name, each in nodes.items() if each.kind != "processor"} == {
        "raftlog.mirror.orders": "mirror",
        "lake": "loader",
        "repair": "consumers",
        "mail": "queue",
    }
    assert "unrelated" not in nodes
    assert [name for name, each in nodes.items() if not each.is_in_chain] == ["sibling"]
    assert (nodes["raftlog.mirror.orders"].reads, nodes["raftlog.mirror.orders"].writes) == ([], ["orders"])
    assert (nodes[STAGE].dead, nodes[STAGE].late) == ({"payments.dead": 3}, {"join.late": 2})
    assert (nodes["join"].dead, nodes["join"].late) == ({}, {})


@pytest.mark.parametrize(
    ("mirror_state", "busy", "expected"),
    [("working", 0.13, None), ("working", 0.9, "back"), ("waiting", 0.9, "raftlog.mirror.orders")],
)
def test_who_holds_a_cycle_back(mirror_state, busy, expected) -> None:
    mirror = processor("raftlog.mirror.orders", ("orders",), None, state=mirror_state)
    cycle = processor("forth", ("orders",), "scores"), processor("back", ("scores",), "orders", busy=busy)
    assert flow_of("forth", mirror, *cycle)[0] == expected


def test_consumers_without_a_processor_nearby_have_no_picture() -> None:
    assert flow_of("a", consumers("a", "orders"), consumers("b", "orders")) is None


@pytest.mark.parametrize(
    ("lags", "for_s", "busy", "expected"),
    [
        pytest.param([0, 6, 12, 18], 20, 0.13, None, id="just started"),
        pytest.param([0, 100, 200, 300], 20, 1.0, 10, id="just started, but too slow"),
        pytest.param([300, 200, 100, 0], 20, 0.13, -10, id="catching up after its start"),
        pytest.param([2, 19, 5, 20], 90, 0.13, 0, id="rising between commits"),
        pytest.param([0, 150, 140, 300], 90, 0.13, 10, id="falling behind at a rate limit"),
    ],
)
def test_the_trend_ignores_the_start_and_the_commits(lags, for_s, busy, expected) -> None:
    series = Series(3600)
    for at, lag in enumerate(lags):
        series.add(at * 10, lag)
    group = processor("g", ("orders",), None, busy=busy, for_s=for_s)
    assert _growth_per_s([group], SimpleNamespace(recent_lag={"g": series})) == expected


@pytest.mark.parametrize(
    ("lags", "expected"),
    [
        pytest.param([[], [3000], [3020]], 2.0, id="no partition yet"),
        pytest.param([[9], [9, 3000], [9, 3020]], 2.0, id="a partition joins"),
        pytest.param([[90, 90], [90, 90], [90, None]], None, id="a partition goes offline"),
        pytest.param([[90, 90], [90, None], [90, 90], [90, 90]], 0.0, id="a partition returns"),
    ],
)
def test_the_trend_compares_only_lags_of_the_same_partitions(lags, expected) -> None:
    sampler = Sampler(None)
    previous = None
    for step, of_partitions in enumerate(lags):
        offsets = [
            GroupOffsetDescription("orders", index, 0, lag, lag, "", None)
            for index, lag in enumerate(of_partitions)
        ]
        group = replace(consumers("g"), offsets=offsets)
        sample = Sample(10.0 * step, 0.0, None, {}, {"g": group}, [], None, {}, {})
        sampler._record_lag(group, sample, previous)
        previous = sample
    assert _growth_per_s([group], sampler) == expected

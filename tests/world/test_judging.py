"""Tests that ``judging`` reports each kind of anomaly in a faulty history, and none in a correct one."""

import subprocess
import sys
from collections import Counter
from collections.abc import Sequence

from tests.published.history import Event
from tests.published.namespaces import ROOT
from tests.world.judging import judge

TIMES = iter(range(1, 10**6))


def event(kind: str, who: str = "w.1", **fields: object) -> Event:
    return {"kind": kind, "who": who, "t": float(next(TIMES)), **fields}


def written(offset: int, value: str, topic: str = "t") -> Event:
    return event("acknowledged", topic=topic, partition=0, offset=offset, value=value)


def read(*values: str) -> list[Event]:
    """Return the events of a final read that finds these values."""
    return [event("read", records=[(0, offset, value) for offset, value in enumerate(values)]), event("end")]


def anomalies(
    events: Sequence[Event], last: dict[str, list[Event]], world: Sequence[Event] = ()
) -> Counter[str]:
    found: Counter[str] = Counter()
    for each in judge(events, world, last).values():
        found += each.anomalies
    return found


# -- recreated topics ----------------------------------------------------------------------------------------


def remade(*found: str) -> Counter[str]:
    fields = {"topic": "again", "round": "w.1:2"}
    wrote = [event("wrote", **fields, partition=each, value=f"w.1:2:{each}") for each in range(2)]
    return anomalies([*wrote, event("found", **fields, values=list(found))], {})


def test_recreated_topic_has_its_own_records_and_no_others() -> None:
    assert not remade("w.1:2:0", "w.1:2:1")
    assert not remade("w.1:2:0", "w.1:2:1", "w.1:2:5")  # An unacknowledged record may be present.
    assert remade("w.1:2:1") == {"lost": 1}
    assert remade("w.1:2:0", "w.1:2:1", "w.1:1:0") == {"returned": 1}
    assert remade("w.1:2:0", "w.1:2:1", "w.1:2:1") == {"doubled": 1}


# -- a total loss --------------------------------------------------------------------------------------------


def test_total_loss_may_lose_only_unarchived_records() -> None:
    saved, late = written(0, "w.1:0"), written(1, "w.1:1")
    loss = event("lost", saved=saved["t"] + 0.5)
    assert not anomalies([saved, late], {"t": read("w.1:0")}, [loss])
    assert anomalies([saved, late], {"t": read("w.1:0")}) == {"lost": 1}
    assert anomalies([saved, late], {"t": read()}, [loss]) == {"lost": 1}


def test_an_offset_is_not_handed_out_again_after_a_total_loss() -> None:
    saved, late = written(0, "w.1:0"), written(1, "w.1:1")
    loss = event("lost", saved=saved["t"] + 0.5)
    assert anomalies([saved, late], {"t": read("w.1:0", "w.2:0")}, [loss]) == {"inconsistent offset": 1}


def test_a_committed_transaction_may_be_lost_whole() -> None:
    steps = [event(kind, topic="t", transaction="x:1") for kind in ("began", "committing", "committed")]
    loss = event("lost", saved=steps[1]["t"])
    assert not anomalies(steps, {"t": read()}, [loss])
    assert not anomalies(steps, {"t": read("x:1:0:2", "x:1:1:2")}, [loss])
    assert anomalies(steps, {"t": read("x:1:0:2")}, [loss]) == {"torn": 1}


def test_records_of_a_missing_topic_count_as_lost() -> None:
    record = written(0, "w.1:0", "history-1")
    assert not anomalies([record], {"history-1": read("w.1:0")})
    assert anomalies([record], {}) == {"lost": 1, "unread": 1}


# -- copies, tasks and tables --------------------------------------------------------------------------------


def test_each_order_has_one_invoice() -> None:
    orders = read("w.1:0", "w.1:1")
    assert not anomalies([], {"orders": orders, "invoices": read("w.1:1", "w.1:0")})
    assert anomalies([], {"orders": orders, "invoices": read("w.1:1")}) == {"lost": 1}
    assert anomalies([], {"orders": orders, "invoices": read("w.1:1", "w.1:0", "w.1:0")})["doubled"]


def test_every_task_of_a_share_group_is_delivered() -> None:
    put, last = written(0, "w.1:0", "shared"), {"shared": read("w.1:0")}
    assert not anomalies([put, event("done", topic="shared", values=["w.1:0"])], last)
    assert anomalies([put], last) == {"undone": 1}


def test_external_store_has_all_records() -> None:
    kept = event("kept", topic="orders", records=[(0, 0, "w.1:0")])
    last = {"orders": read("w.1:0", "w.1:1")}
    assert anomalies([kept], last) == {"missed outside": 1}
    assert not anomalies([kept, event("kept", topic="orders", records=[(0, 1, "w.1:1")])], last)
    # The same offset was assigned to two records.
    other = event("kept", topic="orders", records=[(0, 1, "w.0:7")])
    assert anomalies([kept, other], last) == {"missed outside": 1, "inconsistent offset": 1}


def test_log_table_shows_what_the_topic_has() -> None:
    rows = [(0, 0, "a", "w.1:0"), (0, 1, "b", "w.1:1"), (0, 2, "a", "w.1:2"), (0, 3, "b", "")]
    last = {"table": [event("table", topic="table", since=0, rows=rows)]}

    def shown(**changed: str) -> list[Event]:
        return [event("opened", "f"), event("rows", "f", topic="table", changed=changed, whole=True)]

    assert not anomalies(shown(a="w.1:2"), last)
    assert anomalies(shown(a="w.1:0"), last) == {"wrong table": 1}
    assert anomalies(shown(), last) == {"wrong table": 1}
    assert anomalies(shown(a="w.1:2", b="w.1:1"), last) == {"wrong table": 1}


def test_a_compacted_topic_has_the_newest_values_at_the_end() -> None:
    old, new = ({**written(each, f"w.1:{each}", "table"), "key": "a"} for each in range(2))

    def ends_with(*rows: tuple[int, int, str, str]) -> Counter[str]:
        last = event("table", topic="table", since=new["t"] + 0.5, rows=rows)
        return anomalies([old, new], {"table": [last]})

    assert not ends_with((0, 1, "a", "w.1:1"))
    assert ends_with((0, 0, "a", "w.1:0")) == {"returned": 1}
    assert ends_with() == {"lost": 1}
    assert anomalies([old, new], {"table": []}) == {"unread": 1}


def test_a_group_that_has_caught_up_has_processed_everything() -> None:
    members = [event("read", "m.1", topic="t", group="g", records=[(0, 0, "w.1:0")])]
    world = [event("caught up", groups=[("g", "t")])]
    assert not anomalies(members, {"t": read("w.1:0")}, world)
    assert anomalies(members, {"t": read("w.1:0", "w.1:1")}, world) == {"not processed": 1}


def test_offset_regression_is_reported_only_for_its_own_topic() -> None:
    seen = [event("positions", group="g", since=0, at={"t/0": offset}) for offset in (5, 3)]
    assert anomalies(seen, {"t": read(), "quick": read()}) == {"went back": 1}


def test_a_record_in_the_wrong_topic_is_flagged() -> None:
    sent = [written(0, "w.1:0"), event("failed", topic="quick", partition=0, value="w.1:1", maybe=True)]
    assert not anomalies(sent, {"t": read("w.1:0"), "quick": read("w.1:1")})
    assert anomalies(sent, {"t": read("w.1:0", "w.1:1")}) == {"strayed": 1}


def test_the_checkers_share_no_code_with_raftlog() -> None:
    program = "import sys, tests.world.judging; print(*{name.partition('.')[0] for name in sys.modules})"
    loaded = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True).stdout
    assert {"tests", "raftlog", "simulator"} & set(loaded.split()) == {"tests"}

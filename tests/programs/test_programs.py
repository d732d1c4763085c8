"""A few generated programs, and proof that the oracle notices the faults that it is meant to find.

``python -m tests.programs`` runs as many programs as you like.
"""

import gc

import pytest

from raftlog.client.consumer.failed_transactions import FailedTransactions
from raftlog.client.consumer.open_records import Departures
from raftlog.client.consumer.rebalance import RebalanceHandler
from raftlog.client.producer.transaction_lifecycle import TransactionLifecycle
from raftlog.queues.task import Task
from tests.programs.play import play
from tests.programs.shapes import draw

# Killed and interrupted programs leave coroutines and handles behind.
pytestmark = pytest.mark.filterwarnings("ignore::RuntimeWarning", "ignore::ResourceWarning")


@pytest.fixture(autouse=True)
def _collect_leftovers():
    yield
    gc.collect()


@pytest.mark.parametrize("seed", range(1, 61))
@pytest.mark.quick_cases(*range(1, 13))
def test_an_asyncio_program_keeps_its_promise(seed):
    case = draw(seed, brokers=1)
    assert play(case).faults == [], case


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 5))
def test_a_blocking_program_keeps_its_promise(seed):
    case = draw(seed, brokers=1)
    assert play(case, is_blocking=True).faults == [], case


@pytest.mark.slow
def test_a_plain_commit_does_not_skip_the_records_of_a_rejected_transaction():
    case = draw(5006)
    assert (case.shape.skips, case.shape.recovery) == ("with_commit", "only_poll")
    assert play(case).faults == [], case


LOOP = {"kind": "transactions", "recovery": "seek", "is_interrupted": False, "reads": 3}
PLANTED = {
    "offsets of revoked partitions are left out": (
        (Departures, "check", lambda *_: None),
        LOOP,
        "doubled",
    ),
    "the error about auto_commit names no offsets": (
        (RebalanceHandler, "_note_auto_commit", lambda *_: None),
        LOOP | {"had_auto_commit": True, "skips": "never"},
        "lost",
    ),
    "a loop may read on after an abort": (
        (FailedTransactions, "skipped_by", lambda *_: ""),
        LOOP | {"aborts": True, "swallows_aborts": True, "skips": "never"},
        "lost",
    ),
    "a task is done at the end of its block": (
        (Task, "_end_work", Task.done),
        {"kind": "queue_transactions", "reads_inside": True, "aborts": True},
        "lost",
    ),
    "begin hides an interrupted commit": (
        (TransactionLifecycle, "_report_commit", lambda *_: None),
        {"kind": "orders", "after_doubt": "repeat_block"},
        "doubled",
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("bug", PLANTED)
def test_the_oracle_finds_a_planted_bug(bug, monkeypatch):
    patch, traits, fault = PLANTED[bug]
    monkeypatch.setattr(*patch)
    assert any(fault in play(draw(seed, brokers=1, **traits)).faults for seed in range(1, 40))

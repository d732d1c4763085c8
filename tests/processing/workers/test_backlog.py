"""Tests in virtual time for how a worker with a backlog combines several batches into one transaction."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from raftlog import EventTime, KeyState, Record, State, agg, aio, joins, windows
from raftlog.client.consumer.core import ConsumerCore
from raftlog.client.producer.transaction_manager import TransactionManager
from raftlog.config import ProcessConfig
from raftlog.errors import TransactionAborted
from raftlog.processing import transaction_budget
from raftlog.processing.sources import crash_counts
from raftlog.processing.workers.process_loop import ProcessLoop
from tests.processing.stateful_stage.state_kit import StateWorld
from tests.processing.workers.workers_kit import STEPS

BATCH = 5
NUMBERS = [str(number) for number in range(120)]
with_and_without_state = pytest.mark.parametrize("state", [None, State()], ids=["plain", "state"])


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> Iterator[StateWorld]:
    """A backlog of numbers, with the default batch and the largest transaction scaled down."""

    def shrink_default(config: ProcessConfig) -> None:
        if "batch_records" not in config.model_fields_set:
            vars(config)["batch_records"] = BATCH

    monkeypatch.setattr(ProcessConfig, "_check", shrink_default)
    for module in (transaction_budget, crash_counts):
        monkeypatch.setattr(module, "DEFERRED_RECORDS_MAX", 40)
    with StateWorld() as world:
        world.write((b"k", each.encode(), 0) for each in NUMBERS)
        yield world


@pytest.fixture
def sizes(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The number of records in each committed transaction."""
    found, count = [], ProcessLoop._count

    def note_size(loop: ProcessLoop, items: Any) -> None:
        if items:
            found.append(len(items))
        count(loop, items)

    monkeypatch.setattr(ProcessLoop, "_count", note_size)
    return found


def number(record: Record, state: KeyState | None = None) -> bytes:
    """Return the record's number. With state, find it by counting."""
    if state is None:
        return record.value
    state.value = (state.value or 0) + 1
    return b"%d" % (state.value - 1)


@pytest.mark.slow
@with_and_without_state
def test_transactions_grow_up_to_the_limit(world: StateWorld, sizes: list[int], state: Any) -> None:
    steps: list[str] = []
    stats = world.process(number, state=state, on_step=steps.append)
    assert (sizes, steps[steps.index("polled") :]) == ([5, 20, 40, 40, 15], [*STEPS] * 5)
    assert (world.values(), stats.records_in, stats.records_out) == (NUMBERS, 120, 120)


@pytest.mark.parametrize(
    ("function", "scale"),
    [
        (windows.tumbling("1m", agg.count()), 5),
        (joins.interval(lambda left, _: left.value, before=0, after=1), 5),
        (windows.tumbling("1m", lambda count, _: count + 1, 0), 1),
    ],
    ids=["named aggregates", "join", "function"],
)
def test_joins_and_named_aggregates_get_longer_transactions(
    function: Any, scale: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    allowed_s, note_writing = set(), transaction_budget.TransactionBudget.note_writing

    def note_allowed(budget: transaction_budget.TransactionBudget) -> None:
        budget.begin()
        allowed_s.add(round(budget.deadline - asyncio.get_running_loop().time(), 6))
        note_writing(budget)

    monkeypatch.setattr(transaction_budget.TransactionBudget, "note_writing", note_allowed)
    with StateWorld() as world:
        world.write([(b"k", b"{}", 0)])
        world.ask(lambda log: log.create_topic("other"))
        source = ["in", "other"] if isinstance(function, joins.Join) else "in"
        world.start(function, names=(source, "out", "g"), event_time=EventTime(0))
        world.loop.run_for(5)
    assert allowed_s == {scale * transaction_budget.DEFER_S}


def test_a_longer_transaction_keeps_the_limits_on_bytes_and_on_the_time_to_write(world: StateWorld) -> None:
    async def commit(budget: transaction_budget.TransactionBudget, entries: int, write_s: float) -> None:
        budget.spend([], entries)
        budget.note_writing()
        await asyncio.sleep(write_s)
        budget.note_committed()

    async def check() -> None:
        budget = transaction_budget.TransactionBudget(ProcessConfig())
        budget.scale = transaction_budget.BULK_SCALE
        await commit(budget, 100, 0.01)
        budget.spend([], 199)
        assert budget.has_room()
        assert not budget.has_room(transaction_budget.DEFERRED_BYTES_MAX)
        await commit(budget, 1, 2.0)
        budget.spend([], 50)
        assert not budget.has_room()

    world.run(check())


@pytest.mark.parametrize(
    "settings",
    [
        {"batch_records": 500},
        {"semantics": "at-least-once"},
        {"threads": 2},
        {"batch_size": 2},
        {"rate_limit": 1000},
    ],
    ids=str,
)
def test_some_settings_keep_one_batch_in_each_transaction(settings: dict[str, Any]) -> None:
    assert not transaction_budget.TransactionBudget(ProcessConfig(**settings)).is_enabled


@pytest.mark.slow
@with_and_without_state
def test_large_outputs_or_large_state_end_a_transaction(
    world: StateWorld, sizes: list[int], state: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def expand(record: Record, state: KeyState | None = None) -> bytes | None:
        data = record.value * (1000 if 25 <= record.offset < 35 else 1)
        if state is None:
            return data
        state.value = data.decode()
        return None

    monkeypatch.setattr(transaction_budget, "DEFERRED_BYTES_MAX", 2000)
    world.process(expand, state=state)
    assert sizes[:5] == [5, 20, 5, 5, 40]


@pytest.mark.quick_cases("fails-plain")
@with_and_without_state
@pytest.mark.parametrize("trouble", ["fails", "is slow"])
def test_transactions_shrink_after_trouble_with_a_commit(
    world: StateWorld, sizes: list[int], state: Any, trouble: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit = TransactionManager.commit

    async def disturb_the_third(self: TransactionManager, *arguments: Any) -> None:
        if len(sizes) == 2:
            monkeypatch.setattr(TransactionManager, "commit", commit)
            if trouble == "fails":
                self.failed(TransactionAborted("planned"))
            else:
                await asyncio.sleep(2.0)
        await commit(self, *arguments)

    monkeypatch.setattr(TransactionManager, "commit", disturb_the_third)
    world.process(number, state=state)
    assert sizes[:4] == ([5, 20, 5, 20] if trouble == "fails" else [5, 20, 40, 10])
    assert world.values() == NUMBERS


@pytest.mark.quick_cases("hang")
@pytest.mark.parametrize("trouble", ["hang", "outage", "outage with state"])
def test_finished_batches_do_not_wait_for_a_later_one(
    world: StateWorld, sizes: list[int], trouble: str
) -> None:
    reached = asyncio.Event()

    def fail(record: Record, _state: object = None) -> None:
        if record.offset >= 40:
            reached.set()
            raise ConnectionError

    async def hang(record: Record) -> None:
        if record.offset == 40:
            reached.set()
            await asyncio.sleep(2.0)

    async def work(log: aio.Log) -> None:
        state = State() if "state" in trouble else None
        async with log.process("in", "out", "g", hang if trouble == "hang" else fail, state=state):
            await reached.wait()
            await asyncio.sleep(0.6)
            assert sizes == [5, 20, 15]

    world.ask(work)


@pytest.mark.slow
@with_and_without_state
def test_a_stop_finishes_only_the_current_batch(world: StateWorld, state: Any) -> None:
    async def work(log: aio.Log) -> None:
        def stop_at_37(record: Record, *state: KeyState) -> bytes:
            if record.offset == 37:
                processing._loop.stop()
            return number(record, *state)

        processing = log.process("in", "out", "g", stop_at_37, state=state)
        await processing.wait()

    world.ask(work)
    assert world.values() == NUMBERS[:40]


@pytest.mark.quick_cases("plain")
@with_and_without_state
def test_finished_batches_are_committed_before_a_rebalance(
    world: StateWorld, sizes: list[int], state: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    called: list[Record] = []
    needs_update = vars(ConsumerCore)["needs_update"].fget

    def is_rebalancing(core: ConsumerCore) -> bool:
        return needs_update(core) or (len(called) > 32 and len(sizes) == 2)

    monkeypatch.setattr(ConsumerCore, "needs_update", property(is_rebalancing))
    world.process(lambda record, *_: called.append(record), state=state)
    assert (sizes[:3], len(called)) == ([5, 20, 10], 120)


@pytest.mark.slow
def test_a_dead_letter_shares_the_transaction_of_its_neighbours(world: StateWorld, sizes: list[int]) -> None:
    world.process(
        lambda record: 1 // 0 if record.offset == 31 else record.value, dead_letter_on=ZeroDivisionError
    )
    assert (world.values("in.dead"), world.values()) == (["31"], NUMBERS[:31] + NUMBERS[32:])
    assert sizes[2] >= 40


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"batch_records": BATCH}], ids=["combined", "single"])
def test_large_transactions_do_not_prolong_the_search_for_a_crashing_record(
    world: StateWorld, settings: dict[str, Any]
) -> None:
    async def crash(record: Record) -> bytes:
        if record.offset == 103:
            world.loop.kill(node)
            raise asyncio.CancelledError
        return record.value

    for deaths in range(12):
        node = f"worker-{deaths}"
        quick = {"transactional_id": "worker", "consumer": {"session_timeout_ms": 1000}}
        world.start(crash, node, failures_max=10, retries=1, **quick, **settings)
        world.loop.run_for(8.0)
        if world.loop.is_alive(node):
            break
    assert (deaths, world.values("in.dead")) == (6, ["103"])
    assert world.values() == NUMBERS[:103] + NUMBERS[104:]

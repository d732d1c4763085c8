"""Draws a program, its input and a series of mishaps from one seed, and checks the pipeline throughout."""

import math
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from datetime import datetime
from random import Random
from typing import Any

import pytest

from raftlog.errors import RaftlogError, StateMismatch
from tests.processing.oracles.aggregate_oracle import ORDINARY
from tests.processing.oracles.events import Event, Traits
from tests.processing.oracles.join_oracle import LEFT, RIGHT, Join
from tests.processing.oracles.pipeline import IDLE_MS, Pipeline, Program
from tests.processing.oracles.window_oracle import DAY_MS, HOUR_MS, QUARTER_MS, Window

KINDS = ("tumbling", "hopping", "session", "interval", "tumbling", "many steps", "zone", "as_of")
"""A seed's remainder selects its kind, so that any eight consecutive seeds cover all of them."""
PAST_MS = 1_690_000_000_000
CLOCK_CHANGES = (
    ("Europe/Berlin", "2023-03-26T01:00Z"),
    ("Europe/Berlin", "2023-10-29T01:00Z"),
    ("America/New_York", "2023-03-12T07:00Z"),
    ("America/New_York", "2023-11-05T06:00Z"),
    ("Australia/Lord_Howe", "2023-04-01T15:00Z"),
    ("Australia/Lord_Howe", "2023-09-30T15:30Z"),
)
LOCAL_SHAPES = ((DAY_MS, DAY_MS), (DAY_MS, HOUR_MS), (2 * HOUR_MS, 2 * HOUR_MS), (3 * HOUR_MS, HOUR_MS // 2))
SHORT_SHAPES = ((HOUR_MS, HOUR_MS), (HOUR_MS, HOUR_MS // 4))
SHAPES = {
    "tumbling": ((1000, 1000), (2000, 2000), (10_000, 10_000)),
    "hopping": ((4000, 1000), (6000, 2000), (3500, 1500)),
    "many steps": ((16_000, 500), (40_000, 1000)),
    "session": ((300, None), (1000, None), (3000, None)),
}
"""The sizes and steps of each kind of window."""
ADDED = "ids"
"""The aggregate that versions of the program add and remove."""
GONE_S = 5
"""After this long, a killed worker has left its group, and its transaction has timed out."""


def ms_of(text: str) -> int:
    return int(datetime.fromisoformat(text).timestamp()) * 1000


def draw_window(rng: Random, size_ms: int, step_ms: int | None, zone: str | None = None) -> Window:
    aggregates = rng.choice(
        [ORDINARY, ("records", "approx_distinct"), tuple(rng.sample(ORDINARY, rng.randint(1, 3)))]
    )
    if step_ms != size_ms:
        aggregates = (*aggregates, "bits")
    if step_ms is not None and size_ms // step_ms >= 24 and rng.random() < 0.7:
        aggregates = tuple(name for name in aggregates if name != "distinct")

    early: Any = False
    if size_ms <= 4 * (step_ms or size_ms) and rng.random() < 0.2:
        early = True if step_ms is None else rng.choice([True, "batch", "batch"])
    offset_ms = 0
    if step_ms is not None and rng.random() < 0.3:
        offset_ms = QUARTER_MS % step_ms if zone else 300
    is_bare = len(aggregates) == 1 and rng.random() < 0.7
    return Window(size_ms, step_ms, aggregates, offset_ms, zone, early, is_bare)


def draw_join(rng: Random, kind: str) -> Join:
    bounds_ms = None if kind == "as_of" else rng.choice([(0, 0), (0, 500), (300, 0), (200, 400)])
    bad_ids = frozenset(rng.sample(range(1, 2000), rng.choice([0, 0, 8])))
    return Join(bounds_ms, rng.choice(["inner", "left"]), rng.choice(["bytes", "dicts", "mixed"]), bad_ids)


class Scenario:
    """One seeded run. Each public method other than :meth:`run` is an action that a seed can draw."""

    def __init__(self, seed: int, report: Callable[[str], None] = print) -> None:
        self.rng = rng = Random(seed)
        self.seed, self.report = seed, report
        self.kind = KINDS[seed % len(KINDS)]
        self.time_ms, self.span_ms = PAST_MS, 6000
        """The event time so far, and how far a backlog advances it."""
        self.original = self._draw_program()
        self.is_join = isinstance(self.original.operation, Join)
        self.traits = self._draw_traits()
        self.actions = [rng.choice(self._possible_actions()) for _ in range(rng.randint(4, 6))]
        self.workers: dict[str, Any] = {}
        self.started = self.steps = 0
        self.killed_at_s = -math.inf
        self.has_state = False
        self.dropped: list[Event] = []
        """The events whose state a rewind to the current offsets has emptied."""
        self.totals = Counter()

    def _draw_program(self) -> Program:
        rng, kind = self.rng, self.kind
        lateness_ms = 4000
        if kind == "zone":
            zone, change = rng.choice(CLOCK_CHANGES)
            shape = rng.choice(LOCAL_SHAPES + SHORT_SHAPES * ("Lord_Howe" not in zone))
            operation = draw_window(rng, *shape, zone)
            self.time_ms, self.span_ms, lateness_ms = ms_of(change) - 16 * HOUR_MS, 9 * HOUR_MS, HOUR_MS
        elif kind in SHAPES:
            operation = draw_window(rng, *rng.choice(SHAPES[kind]))
        else:
            operation = draw_join(rng, kind)
        has_two_topics = isinstance(operation, Join) or rng.random() < 0.1
        return Program(
            operation,
            topics=(LEFT, RIGHT) if has_two_topics else (LEFT,),
            regroup_by="page" if rng.random() < 0.7 else None,
            lateness_ms=lateness_ms,
            has_idle=kind != "zone" and rng.random() < 0.35,
            timestamp=rng.choice([None, None, None, "at", "at", "function"]),
            deserializer=rng.choice([None] * 8 + ["serde.json", "json.loads"]),
            batch_records=rng.choice([None, None, None, 150]),
        )

    def _draw_traits(self) -> Traits:
        rng, program = self.rng, self.original
        can_be_invalid = not self.is_join and program.deserializer is None
        return Traits(
            pages=rng.choice(
                [40, 150] if self.is_join else [2, 6] if self.kind in ("many steps", "zone") else [1, 8, 60]
            ),
            is_mixed=rng.random() < 0.6,
            stragglers=rng.choice([0, 0.02, 0.1]),
            faults=rng.choice([0, 0.01, 0.05]) if can_be_invalid else 0,
            forged_headers=rng.choice([0, 0.02]),
            time_field=rng.choice(["number", "number", "text"]),
            # A late row of a table applies to some left records, depending on timing.
            punctual_topic=RIGHT if self.kind == "as_of" else None,
        )

    def _possible_actions(self) -> list[Callable[[], None]]:
        actions = [self.crash, self.crash, self.rebalance, self.trickle, self.catch_up, self.reject_change]
        actions += [self.change_lateness, self.rewind_to_earliest, self.restore]
        if self.original.has_idle:
            actions += [self.fall_silent] * 4
        if not self.is_join:
            actions += [self.rewind_to_current]
            if not self.original.operation.is_bare:
                actions += [self.change_aggregates]
        if self.original.regroup_by:
            actions += [self.grow, self.delete_stage_state, self.fail_to_deploy, self.add_partition]
        return actions

    def run(self) -> Counter[str]:
        """Run the scenario, and return the numbers of records and outputs that were checked."""
        self.report(f"seed {self.seed}: {self.original}\n{self.traits}")
        partitions = self.rng.choice([1, 2, 3])
        has_archive = self.restore in self.actions
        with Pipeline(self.original, partitions, self.seed, has_archive=has_archive) as self.world:
            # With long periods, a record can be an outlier, which does not advance the watermark.
            knows_watermarks = self.kind != "zone" and self.change_lateness not in self.actions
            self.stream = self.world.stream(self.rng, self.traits, knows_watermarks=knows_watermarks)
            for action in self.actions:
                self.report(action.__name__)
                action()
            self._write_backlog()
            self._stop_workers()
            if not self.original.has_idle:
                self.stream.hold_watermarks()
                self._write(80, self.span_ms)
            self._finish("drain")
            self._check(is_drained=True)
        return self.totals

    # -- steps -----------------------------------------------------------------------------------------------

    def _write(self, count: int, span_ms: int, places: Any = None, *, back_ms: int = 0) -> None:
        """Write events that advance the event time by ``span_ms``, or with ``idle`` events of the present."""
        idle_at_ms = None
        if self.original.has_idle:
            span_ms = min(span_ms, 1500)
            idle_at_ms = self.time_ms = self.world.loop.wall_ms()
        else:
            self.time_ms += span_ms
        start_ms = self.time_ms - span_ms - back_ms
        events = self.stream.take(count, start_ms, self.time_ms, idle_at_ms=idle_at_ms, places=places)
        self.world.send(self._without_ambiguous_rows(events))

    def _without_ambiguous_rows(self, events: list[Event]) -> list[Event]:
        """Keep one row of a table for each key and time, because a ``regroup`` may reorder partitions."""
        if self.kind != "as_of" or not self.original.regroup_by:
            return events
        first = {}
        for event in (*self.world.events, *events):
            first.setdefault((event.topic, event.page, event.time_ms), event)
        return [
            each for each in events if each.topic == LEFT or first[RIGHT, each.page, each.time_ms] is each
        ]

    def _write_backlog(self) -> None:
        partitions = sum(self.stream.partitions.values())
        count = self.rng.choice([80, 80, 150, 1000]) * partitions
        # Each record of these kinds counts in dozens of windows, all of which the oracle computes.
        count_max = 240 if self.kind in ("many steps", "zone") else 1500 if self.stream.count < 1500 else 400
        self._write(min(count, count_max), self.span_ms)

    def _start_worker(self, program: Program | None = None) -> None:
        self.started += 1
        node = f"worker-{self.started}"
        program = program or self.world.program

        def count_step(_name: str) -> None:
            self.steps += 1

        async def work() -> None:
            async with self.world.log(node) as log:
                await self._deployed(program).start(log, on_step=count_step).wait()

        self.workers[node] = self.world.loop.run_as(node, work())

    def _deployed(self, program: Program) -> Program:
        """Return the program, with the added aggregate if the present version has it."""
        if self.world.added is None or self.world.added[1] == math.inf:
            return program
        return program.changed(aggregates=(*program.operation.aggregates, ADDED))

    def _finish(self, until: str = "end") -> None:
        self.world.finish(until, self._deployed(self.world.program))

    def _kill(self, node: str) -> None:
        task = self.workers.pop(node)
        assert not task.done(), f"{node} has ended with {task.exception()!r}"
        self.world.loop.kill(node)
        self.killed_at_s = self.world.loop.time()

    def _stop_workers(self) -> None:
        for node in list(self.workers):
            self._kill(node)
        if (left_s := self.killed_at_s + GONE_S - self.world.loop.time()) > 0:
            self.world.loop.run_for(left_s)

    def _run_steps(self, count: int) -> None:
        """Let the workers take this many steps of their batches, unless they run out of work."""
        loop = self.world.loop
        target, deadline = self.steps + count, loop.time() + 3
        loop.run_until(lambda: self.steps >= target or loop.time() > deadline, 4)
        loop.run_for(self.rng.choice([0, 0, 0.001, 0.004]))

    def _settle(self) -> None:
        """Process everything that has been written, and check the results."""
        self._stop_workers()
        self._finish()
        self.has_state = True
        if not self.is_join:
            self._check(is_drained=False)

    def _leave_waiting(self, program: Program | None = None) -> None:
        """Write a backlog, which waits between the stages if there are two."""
        if not self.has_state:
            self.catch_up()
        self._stop_workers()
        self._write_backlog()
        if self.original.regroup_by:
            self.world.regroup_only(program or self._deployed(self.world.program))

    def _check(self, *, is_drained: bool) -> None:
        self.totals |= self.world.check(is_drained=is_drained)

    # -- actions ---------------------------------------------------------------------------------------------

    def catch_up(self) -> None:
        self._write_backlog()
        self._settle()

    def trickle(self) -> None:
        if not self.workers:
            self._start_worker()
        for _ in range(6):
            self._write(self.rng.randint(1, 12), self.span_ms // 8)
            self.world.loop.run_for(self.rng.choice([0.05, 0.4, 1.2]))

    def crash(self) -> None:
        self._write_backlog()
        for _ in range(self.rng.randint(1, 3)):
            self._start_worker()
            self._run_steps(self.rng.randint(1, 14))
            self._kill(self.rng.choice(list(self.workers)))

    def rebalance(self) -> None:
        for _ in range(2):
            self._write_backlog()
            if len(self.workers) < 3:
                self._start_worker()
            self._run_steps(self.rng.randint(1, 30))

    def fall_silent(self) -> None:
        """Let all partitions, or all but one, become idle, and then send them a backlog."""
        if not self.workers:
            self._start_worker()
        self._write_backlog()
        busy = self.rng.choice([None, [(LEFT, 0)]])
        for _ in range(self.rng.choice([3, 7])):
            self.world.loop.run_for(IDLE_MS / 1000)
            if busy:
                self._write(3, 100, busy)
        self._write_backlog()
        self.world.loop.run_for(1)

    def add_partition(self) -> None:
        """Add a partition whose first records are older than the watermark."""
        self._write_backlog()
        self._run_steps(self.rng.randint(0, 12))
        self.world.ask(lambda log: log.add_partitions(LEFT, 1, allow_key_reorder=True))
        place = LEFT, self.stream.add_partition(LEFT)
        self._write(
            self.rng.choice([5, 150]), 0, [place], back_ms=self.span_ms + 2 * self.original.lateness_ms
        )
        if self.workers:
            self.world.loop.run_for(self.rng.choice([0, 12]))
        self._settle()

    def grow(self) -> None:
        self._leave_waiting()
        partitions = len(self.world.ask(lambda log: log.describe_topic("g.state")).partitions)
        if partitions <= 4:
            self.world.program = replace(self.world.program, partitions=2 * partitions)
        if self.rng.random() < 0.5:
            self._start_worker()
            self.world.loop.run_for(self.rng.uniform(0, 0.4))
        self._settle()

    def delete_stage_state(self) -> None:
        """Make the ``regroup`` forget its watermarks, and send it records that are older than they were."""
        self._leave_waiting()
        self.world.ask(lambda log: log.delete_topic("raftlog.stage.g.in-by-page.state"))
        places = [(LEFT, each) for each in range(self.stream.partitions[LEFT])]
        self._write(100 * len(places), 0, places, back_ms=self.span_ms + 2 * self.original.lateness_ms)

    def reject_change(self) -> None:
        """Run a version whose window or join does not fit the state, and undo the change."""
        self._leave_waiting()
        self._write_backlog()
        program = self._deployed(self.world.program)
        if self.is_join:
            changed = program.changed(bounds_ms=(7000, 7000))
        else:
            window = program.operation
            changed = program.changed(
                size_ms=2 * window.size_ms, step_ms=window.step_ms and 2 * window.step_ms
            )
        with pytest.raises(StateMismatch):
            self.world.finish(self.rng.choice(["end", None]), changed)

    def fail_to_deploy(self) -> None:
        """Run only the ``regroup`` of a version with other aggregates, and roll back."""
        program = self.world.program
        self._leave_waiting(None if self.is_join else program.changed(aggregates=("newest",)))

    def change_aggregates(self) -> None:
        """Add an aggregate, or remove it again."""
        self._leave_waiting()
        is_added = self.world.added is not None and self.world.added[1] != math.inf
        self.world.added = ADDED, math.inf if is_added else self.stream.count + 1
        self.catch_up()

    def change_lateness(self) -> None:
        self._leave_waiting()
        is_raised = self.world.program.lateness_ms != self.original.lateness_ms
        lateness_ms = self.original.lateness_ms * (1 if is_raised else 3)
        self.world.program = replace(self.world.program, lateness_ms=lateness_ms)

    def rewind_to_earliest(self) -> None:
        self._leave_waiting()
        self.world.rewind("earliest")
        self.world.keep_only()
        self.world.events[:0] = self.dropped
        self.dropped = []
        self.has_state = False

    def rewind_to_current(self) -> None:
        """Empty the state. The records that have not reached it yet must still count."""
        self.catch_up()
        processed = len(self.world.events)
        self._leave_waiting()
        try:
            self.world.rewind("current")
        except RaftlogError:
            # The command may reject records that wait as aggregates. It must work once they are processed.
            assert self.world.waiting()
            self._settle()
            processed = len(self.world.events)
            self.world.rewind("current")
        self.dropped += self.world.events[:processed]
        del self.world.events[:processed]

        # The regroup has already skipped some of the records that it has read.
        waiting = {event.value for event in self.world.events}
        self.world.keep_only(
            {"dead": [each for each in self.world.outputs()["dead"] if each.value in waiting]}
        )
        for event in self.world.events:
            event.lowest_watermark = -math.inf
        self.stream.forget_watermarks()
        self.has_state = False

    def restore(self) -> None:
        """Mark a point while records wait, continue, and take the pipeline back to that point."""
        self._leave_waiting()
        point = f"point-{self.stream.count}"
        self.world.ask(lambda log: log.mark_point(point))
        outputs = self.world.outputs()
        self.catch_up()
        self.world.ask(lambda log: log.rewind_group("g", point))
        self.world.keep_only(outputs)

"""Runs a window or a join in a simulated cluster, and checks everything that it writes.

The checks use only what a user can see: the sink, the late records, the dead letters and ``log.state``.
"""

import json
import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import pytest

from raftlog import EventTime, Record, aio, regroup, serde
from raftlog.config import BrokerConfig
from raftlog.errors import InvalidRecord, UnknownTopic
from raftlog.restoring.empty_rewind import EmptyRewind
from tests.processing.growth.growth_kit import QUICK
from tests.processing.oracles.events import Event, Stream, Traits
from tests.processing.oracles.join_oracle import BadPair, Join, check_join
from tests.processing.oracles.window_oracle import Window, check_windows
from tests.processing.stateful_stage.state_kit import StateWorld

OUTPUTS = ("out", "g.late", "dead")
FOREVER = {"retention_ms": 10**13}
DESERIALIZERS = {None: None, "serde.json": serde.json, "json.loads": json.loads}
IDLE_MS = 2000


@dataclass(frozen=True)
class Program:
    """One version of a user's program, which runs as the group "g"."""

    operation: Window | Join
    topics: tuple[str, ...] = ("in",)
    regroup_by: str | None = None
    partitions: int | None = None
    lateness_ms: int = 4000
    has_idle: bool = False
    timestamp: str | None = None
    """With "at", the time comes from that field, and with "function" from a function."""
    deserializer: str | None = None
    batch_records: int | None = None

    def changed(self, **changes: Any) -> Program:
        """Return a version with another window or join."""
        return replace(self, operation=replace(self.operation, **changes))

    def start(self, log: aio.Log, sink: str = "out", operator: Any = None, **settings: Any) -> Any:
        sources: list[Any] = list(self.topics)
        if self.regroup_by:
            sources = [regroup(topic, self.regroup_by, partitions=self.partitions) for topic in sources]
        timestamp = (lambda record: record.timestamp_ms) if self.timestamp == "function" else self.timestamp
        idle = f"{IDLE_MS}ms" if self.has_idle else None
        settings = {
            "event_time": EventTime(f"{self.lateness_ms}ms", timestamp, idle=idle),
            "value_deserializer": DESERIALIZERS[self.deserializer],
            "dead_letter_on": (InvalidRecord, BadPair),
            "dead_letters": "dead",
            **({} if self.batch_records is None else {"batch_records": self.batch_records}),
            **QUICK,
            **settings,
        }
        return log.process(sources, sink, "g", operator or self.operation.operator(), **settings)

    def accepts(self, event: Event) -> bool:
        """Return whether the event is valid for this program."""
        fields = set(self.operation.fields) if isinstance(self.operation, Window) else set()
        fields |= {self.regroup_by, "at" if self.timestamp == "at" else None} - {None}
        if event.fault == "key":
            return self.regroup_by is not None
        return not fields if event.fault == "json" else event.fault not in fields


class Pipeline(StateWorld):
    """A cluster with a program, the events that it has to process, and the outputs that count."""

    def __init__(
        self, program: Program, partitions: int = 2, seed: int = 1, *, has_archive: bool = False
    ) -> None:
        archive = {"archive": "sim://a", "archive_interval_ms": 5000} if has_archive else {}
        super().__init__(partitions, seed=seed, config=BrokerConfig(internal_partitions=1, **archive))
        self.cluster.store.on_remove = lambda name: None
        self.ask(lambda log: log.create_topic("right", partitions))
        for topic in ("in", "right", "out"):
            self.ask(lambda log, topic=topic: log.alter_topic(topic, FOREVER))

        self.program = program
        self.source_partitions = dict.fromkeys(program.topics, partitions)
        self.events: list[Event] = []
        self.added: tuple[str, float] | None = None
        """See the argument of that name in ``check_windows``."""
        self._kept: dict[str, list[Record]] = {topic: [] for topic in OUTPUTS}
        self._seen: set[tuple[str, int, int]] = set()
        self._processed: set[Event] = set()

    def stream(self, rng: Any, traits: Traits, *, knows_watermarks: bool = True) -> Stream:
        """Return a stream of events that suit the program."""
        program = self.program
        time_field = (traits.time_field or "number") if program.timestamp == "at" else None
        traits = replace(traits, is_keyed_by_page=not program.regroup_by, time_field=time_field)
        is_direct = len(program.topics) == 1 and not program.regroup_by and not program.has_idle
        lateness_max_ms = program.lateness_ms if knows_watermarks and is_direct else math.inf
        return Stream(rng, traits, self.source_partitions, program.lateness_ms, lateness_max_ms)

    def send(self, events: Sequence[Event]) -> None:
        async def send(log: aio.Log) -> None:
            async with log.producer() as producer:
                for each in events:
                    await producer.send(
                        each.topic, each.value, each.key, each.headers, each.partition, each.timestamp_ms
                    )

        self.ask(send)
        self.events += events

    def finish(self, until: str = "end", program: Program | None = None, **settings: Any) -> Any:
        """Run a version of the program to the end of its input."""
        if until == "drain":  # A drain does not advance the watermark before the end.
            for event in set(self.events) - self._processed:
                event.lowest_watermark = -math.inf
        stats = self.ask(lambda log: (program or self.program).start(log, until=until, **settings).wait())
        self._processed = set(self.events)
        return stats

    def regroup_only(self, program: Program | None = None) -> None:
        """Run a version with a misspelt sink, so that the records wait in the internal topic."""
        # With partitions=, the sink would be checked before any stage runs. A pipeline never shrinks anyway.
        program = replace(program or self.program, partitions=None)
        with pytest.raises(UnknownTopic, match="missing"):
            self.finish(program=program, sink="missing")
        assert self.waiting(), "the regroup has not run before the last stage has failed"

    def waiting(self) -> int:
        """Return the lag of the last stage in the internal topics."""
        offsets = self.ask(lambda log: log.describe_group("g")).offsets
        return sum(each.lag or 0 for each in offsets if each.topic.endswith(".regrouped"))

    def rewind(self, to: str) -> None:
        async def rewind(log: aio.Log) -> None:
            await (await EmptyRewind.plan(log._connected(), "g")).run(to)

        self.ask(rewind)

    # -- outputs ---------------------------------------------------------------------------------------------

    def outputs(self) -> dict[str, list[Record]]:
        """Return the records in the sink, the late records and the dead letters."""
        existing = self.ask(lambda log: log.topics())
        for topic in OUTPUTS:
            for record in self.records(topic) if topic in existing else ():
                if (place := (topic, record.partition, record.offset)) not in self._seen:
                    self._seen.add(place)
                    self._kept[topic].append(record)
        return {topic: list(records) for topic, records in self._kept.items()}

    def keep_only(self, outputs: dict[str, list[Record]] | None = None) -> None:
        """Disregard all outputs so far except these, because the pipeline has been rewound."""
        self.outputs()
        self._processed = set()
        self._kept = {topic: list((outputs or {}).get(topic, ())) for topic in OUTPUTS}

    def open_windows(self) -> dict[bytes, list[dict[str, Any]]]:
        async def read(log: aio.Log) -> dict[bytes, Any]:
            async with log.state("g", windows=True) as table:
                return dict(table.items())

        return self.ask(read)

    def check(self, *, is_drained: bool = True) -> Counter[str]:
        """Check a pipeline that has processed all its input, and return the numbers of its outputs."""
        outputs, operation = self.outputs(), self.program.operation
        late, dead = (self._copied_events(outputs[topic]) for topic in ("g.late", "dead"))
        skipped = Counter([*late, *dead])
        assert max(skipped.values(), default=1) == 1, f"copied twice: {skipped.most_common(1)}"

        counted = [event for event in self.events if event not in skipped]
        invalid = [event for event in counted if not self.program.accepts(event)]
        assert not invalid, f"neither late nor a dead letter: {invalid[0]}"
        failed = [event for event in dead if self.program.accepts(event)]
        if isinstance(operation, Join):
            check_join(operation, counted, late, failed, outputs["out"])
        else:
            assert not failed, f"a valid record is a dead letter: {failed[0]}"
            open_windows = {} if is_drained else self.open_windows()
            check_windows(operation, counted, late, outputs["out"], open_windows, self.added)
        return Counter(records=len(self.events), results=len(outputs["out"]), late=len(late), dead=len(dead))

    def _copied_events(self, records: list[Record]) -> list[Event]:
        """Return the events of which these are whole copies. A block of records is not such a copy."""
        by_value = {event.value: event for event in self.events}
        events = []
        for record in records:
            assert record.value in by_value, f"{record} is not a record of the input"
            event = by_value[record.value]
            headers = tuple(each for each in record.headers if not each[0].startswith(("late.", "dead.")))
            assert headers == event.headers, f"{record} should have the headers {event.headers}"
            assert record.key in (event.key, event.page), f"{record} has another key than {event}"
            # The dead letter of a join's unmatched record has the time at which that record was due.
            if "dead.timer" not in dict(record.headers):
                assert record.timestamp_ms in (event.timestamp_ms, event.time_ms), f"the time of {record}"
            events.append(event)
        return events

"""``raftlog status``: shows the health of a cluster, its brokers and its partitions.

With ``--watch`` it does so repeatedly, and adds rates and elections since the time before. On a terminal it
redraws the tables in place; elsewhere it prints them one after another.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from raftlog.cli.advice import for_shell
from raftlog.cli.health import ANSWERS, LOOK_TIMEOUT_S, health_json, verdict
from raftlog.cli.session import (
    ClusterOption,
    JsonOption,
    connected,
    console,
    keep_terminal,
    print_json,
    waiting_for,
)
from raftlog.cli.spans import span_parser
from raftlog.cli.tables import Table
from raftlog.errors import RaftlogError
from raftlog.units import about_size, about_span

if TYPE_CHECKING:
    from rich.console import Console, RenderableType

    from raftlog.client.admin.descriptions import (
        ClusterDescription,
        GroupDescription,
        PartitionDescription,
        TopicDescription,
    )
    from raftlog.client.admin.health import Health
    from raftlog.client.admin.queues import QueueDescription
    from raftlog.client.admin.rates import Rates
    from raftlog.client.admin.replicas import ReplicaDescription

INTERVAL_S: Final = 2.0
_INTERVAL_MIN_S: Final = 0.1
_NUMBERS: Final = frozenset(
    {"partition", "partitions", "term", "start", "committed", "end", "replicas held", "leads", "pid"}
    | {"records/s", "MB/s in", "MB/s out", "elections", "dirty"}
)


def status(
    ctx: typer.Context,
    seconds: Annotated[
        float | None,
        typer.Argument(
            metavar="[TIME]",
            parser=span_parser(_INTERVAL_MIN_S),
            help="With --watch: how often; 2s if not given.",
        ),
    ] = None,
    cluster: ClusterOption = "default",
    watch: Annotated[
        bool, typer.Option("--watch", "-w", help="Look again and again, with rates; ends with Ctrl-C.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Say whether all is well and, if not, what to do; then show brokers, each partition's leader, term
    and commit position, and how far and why replicas are behind."""
    if seconds is not None and not watch:
        raise typer.BadParameter("only --watch takes a TIME")
    with connected(ctx, cluster, explain=False) as log:
        if watch:
            keep_terminal(ctx)
        from raftlog.client.admin.health import groups_of, look_at, queues_of

        def look() -> tuple[ClusterDescription, list[TopicDescription]]:
            with waiting_for(ANSWERS):
                return look_at(log, LOOK_TIMEOUT_S)

        watcher = Watcher(
            partial(look_at, log, LOOK_TIMEOUT_S) if watch else look,
            partial(time.sleep, seconds or INTERVAL_S),
            groups=lambda seen: groups_of(log, seen, LOOK_TIMEOUT_S),
            queues=lambda seen: queues_of(log, seen, LOOK_TIMEOUT_S),
        )
        if as_json:
            for seen in watcher.looks(forever=watch):
                print_json(seen.as_json())
        elif watch:
            _watch(console(), watcher)
        else:
            for seen in watcher.looks(forever=False):
                for block in seen.blocks():
                    console().print(block)


# -- looking -------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Look:
    """A cluster at one moment.

    Args:
        at: the time in seconds, by the watcher's clock.
        cluster: the cluster and its brokers.
        topics: the topics and their partitions.
        trouble: why no broker answers. The rest is then from the last successful look.
        brokers: broker id -> rates since the look before, for brokers that have answered both times. None:
            this is the first look.
        partitions: (topic, partition) -> records per second.
        groups: the consumer groups.
        queues: the queues of tasks.
    """

    at: float
    cluster: ClusterDescription
    topics: list[TopicDescription]
    trouble: str = ""
    brokers: dict[int, Rates] | None = None
    partitions: dict[tuple[str, int], float] = field(default_factory=dict)
    groups: list[GroupDescription] = field(default_factory=list)
    queues: list[QueueDescription] = field(default_factory=list)

    @property
    def health(self) -> Health:
        """Whether the cluster is well."""
        from raftlog.client.admin.health import judge

        return judge(self.cluster, self.topics, self.groups, queues=self.queues)

    def since(self, before: Look) -> Look:
        """Return this look with the rates since ``before``."""
        from raftlog.client.admin.rates import broker_rates, partition_rates

        seconds = max(self.at - before.at, 1e-3)
        rates = broker_rates(before.cluster, self.cluster, seconds)
        records = partition_rates(before.topics, self.topics, seconds)
        return Look(self.at, self.cluster, self.topics, "", rates, records, self.groups, self.queues)

    def as_json(self) -> dict[str, Any]:
        """Return the value that ``--json`` prints. The first look has no rates."""
        health = self.health
        found: dict[str, Any] = {"cluster": self.cluster, "topics": self.topics}
        if not self.trouble:
            found["health"] = health_json(health)
        if self.brokers is not None:
            found["rates"] = self.brokers
        if self.trouble:
            found["trouble"] = self.trouble
        return found

    def blocks(self) -> Iterator[RenderableType]:
        """Yield the lines and tables to print."""
        if self.trouble:
            yield _no_answer(self.trouble)
        else:
            yield from verdict(self.health, in_detail=True)
        yield f"cluster [bold]{self.cluster.name}[/bold]  {self.cluster.cluster_id}"
        if (saved := archive_line(self.cluster)) is not None:
            yield saved
        yield ""
        yield brokers_table(self.cluster, self.brokers)
        if self.topics:
            yield ""
            yield partitions_table(self.topics, None if self.brokers is None else self.partitions)
        if (lagging := replicas_table(self.topics, self.cluster)) is not None:
            yield ""
            yield lagging
        yield ""
        yield _summary(self)


def archive_line(cluster: ClusterDescription) -> str | None:
    """What the loss of all disks would cost now; None: there is no archive."""
    from raftlog.client.admin.health import knows_cut, unsaved_s

    lacking_s = unsaved_s(cluster)
    if lacking_s is None:
        return None
    span = f"{'the' if knows_cut(cluster) else 'at least the'} last {about_span(lacking_s)}"
    return f"if all disks were lost now, {span} would be missing in the archive"


class Watcher:
    """Looks at a cluster repeatedly.

    Args:
        look: describes the cluster and its topics; raises RaftlogError if no broker answers.
        sleep: waits until the next look.
        clock: returns the time in seconds.
        groups: (cluster description) -> its consumer groups.
        queues: (cluster description) -> its queues of tasks.
    """

    def __init__(
        self,
        look: Callable[[], tuple[ClusterDescription, list[TopicDescription]]],
        sleep: Callable[[], None],
        clock: Callable[[], float] = time.monotonic,
        groups: Callable[[ClusterDescription], list[GroupDescription]] = lambda _: [],
        queues: Callable[[ClusterDescription], list[QueueDescription]] = lambda _: [],
    ) -> None:
        self._look = look
        self._sleep = sleep
        self._clock = clock
        self._groups = groups
        self._queues = queues

    def _see(self) -> Look:
        at, (cluster, topics) = self._clock(), self._look()
        return Look(at, cluster, topics, groups=self._groups(cluster), queues=self._queues(cluster))

    def looks(self, *, forever: bool) -> Iterator[Look]:
        """Yield one look, or with ``forever`` one after another, each with the rates since the last
        successful one.

        Raises:
            RaftlogError: no broker answers the first one.
        """
        before = self._see()
        yield before
        while forever:
            self._sleep()
            try:
                now = self._see()
            except RaftlogError as error:
                yield Look(before.at, before.cluster, before.topics, for_shell(error))
            else:
                yield now.since(before)
                before = now


def _watch(out: Console, watcher: Watcher) -> None:
    if not out.is_terminal:
        for seen in watcher.looks(forever=True):
            for block in seen.blocks():
                out.print(block)
            out.print()
        return
    from rich.console import Group
    from rich.live import Live

    with Live(console=out, auto_refresh=False, vertical_overflow="ellipsis") as live:
        for seen in watcher.looks(forever=True):
            live.update(Group(*seen.blocks()), refresh=True)


# -- tables --------------------------------------------------------------------------------------------------


def brokers_table(described: ClusterDescription, rates: dict[int, Rates] | None = None) -> Table:
    """Make the table of brokers, with their rates if these are known."""
    names = ["broker", "state", "address", "node", "pid", "replicas held", "leads"]
    has_kafka = any(broker.kafka for broker in described.brokers)
    if has_kafka:
        names.insert(3, "for Kafka clients")
    if rates is not None:
        names += ["records/s", "MB/s in", "MB/s out", "elections"]
    rows = Table(*names, right=_NUMBERS, spare=("pid", "node", "replicas held", "for Kafka clients"))
    for broker in described.brokers:
        colour = {"alive": "green", "draining": "yellow"}.get(broker.state, "red")
        passed = None if rates is None else rates.get(broker.id)
        rows.add_row(
            str(broker.id),
            f"[{colour}]{broker.state}[/{colour}]",
            str(broker.address),
            *([broker.kafka] if has_kafka else []),
            broker.node_id[:12],
            str(broker.pid),
            str(broker.replicas),
            str(broker.leaders),
            *([] if passed is None else _cells(passed)),
        )
    return rows


def _cells(rates: Rates) -> list[str]:
    elections = f"[yellow]{rates.elections}[/yellow]" if rates.elections else "0"
    return [
        f"{rates.records_in:,.0f}",
        f"{rates.bytes_in / 1e6:.2f}",
        f"{rates.bytes_out / 1e6:.2f}",
        elections,
    ]


def partitions_table(
    topics: list[TopicDescription], records: dict[tuple[str, int], float] | None = None
) -> Table:
    """Make the table of partitions: leader, term, replicas, offsets, records per second if known, and the
    replicas that are behind. If a topic is compacted, also how much was written since."""
    from raftlog.kafka_settings import is_compacted

    names = ["topic", "partition", "leader", "term", "replicas", "start", "committed", "end", "behind"]
    if records is not None:
        names.insert(-1, "records/s")
    has_dirty = any(is_compacted(topic.config) for topic in topics)
    if has_dirty:
        names.insert(-1, "dirty")
    rows = Table(*names, right=_NUMBERS, names=("topic",), spare=("term", "dirty", "start", "replicas"))
    for topic in topics:
        for partition in topic.partitions:
            cells = [
                topic.name,
                str(partition.index),
                "[red]none[/red]" if partition.leader is None else str(partition.leader),
                str(partition.term),
                " ".join(map(str, partition.replicas)),
                str(partition.start_offset),
                str(partition.committed),
                str(partition.end_offset),
                f"[yellow]{' '.join(map(str, partition.lagging))}[/yellow]",
            ]
            if records is not None:
                rate = records.get((topic.name, partition.index))
                cells.insert(-1, "" if rate is None else f"{rate:,.0f}")
            if has_dirty:
                cells.insert(-1, _dirty(partition) if is_compacted(topic.config) else "")
            rows.add_row(*cells)
    return rows


def replicas_table(topics: list[TopicDescription], cluster: ClusterDescription | None = None) -> Table | None:
    """Make the table of the replicas that neither lead nor are in sync, also of the cluster's own partitions;
    None: there are none. Replicas of which the same is said share a row."""
    from rich.markup import escape

    every = [*topics, *(cluster.internal if cluster else ())]
    partitions = [(f"{topic.name}[{each.index}]", each) for topic in every for each in topic.partitions]
    if cluster is not None and cluster.metadata is not None:
        partitions.append(("metadata", cluster.metadata))
    alike: dict[tuple[str, ...], list[str]] = {}
    for name, partition in partitions:
        for each in partition.replica_states:
            if not each.is_well:
                cells = str(each.broker), each.state, _how_far(each), each.reason
                alike.setdefault(cells, []).append(name)
    if not alike:
        return None
    rows = Table(
        "replica of", "broker", "state", "behind by", "reason", right=_NUMBERS, names=("replica of",)
    )
    for (broker, state, lag, reason), names in alike.items():
        more = f" and {len(names) - 1} more" if len(names) > 1 else ""
        rows.add_row(escape(names[0]) + more, broker, f"[yellow]{state}[/yellow]", lag, escape(reason))
    return rows


def _how_far(replica: ReplicaDescription) -> str:
    if replica.lag:
        return f"{replica.lag:,} offset{'s' * (replica.lag > 1)}"
    if replica.lag_entries:
        return f"{replica.lag_entries:,} {'entry' if replica.lag_entries == 1 else 'entries'}"
    return "?" if replica.lag is None and replica.lag_entries is None else "0"


def _dirty(partition: PartitionDescription) -> str:
    """Which part of a compacted partition was written since it was last compacted."""
    size = partition.clean_bytes + partition.dirty_bytes
    return f"{partition.dirty_bytes / max(size, 1):.0%} of {about_size(size)}"


def is_under_replicated(partition: PartitionDescription) -> bool:
    """Whether a replica is behind, or there is no leader that could know it."""
    return partition.leader is None or bool(partition.lagging)


def _summary(seen: Look) -> str:
    if seen.trouble:
        return _no_answer(seen.trouble)
    partitions = [partition for topic in seen.topics for partition in topic.partitions]
    behind = sum(map(is_under_replicated, partitions))
    states = [broker.state for broker in seen.cluster.brokers]
    counts = f"{len(states) - states.count('lost')} of {len(states)} brokers alive"
    if "draining" in states:  # they serve until they are empty
        counts += f" ({states.count('draining')} draining)"
    counts += f", {len(partitions)} partitions"
    if seen.brokers is not None:
        rates = seen.brokers.values()
        counts += f", {sum(each.records_in for each in rates):,.0f} records/s"
        counts += f", {sum(each.bytes_in for each in rates) / 1e6:.2f} MB/s in"
        counts += f", {sum(each.bytes_out for each in rates) / 1e6:.2f} MB/s out"
    if behind:
        return f"{counts}, [yellow]{behind} under-replicated[/yellow]"
    return f"{counts}, [green]none under-replicated[/green]"


def _no_answer(why: str) -> str:
    from rich.markup import escape

    return f"[red]no answer: {escape(why)}[/red]"

"""``raftlog status``: shows the health of a cluster, its brokers and its partitions.

With ``--watch`` the command refreshes periodically, and adds the rates and the elections since the previous
refresh. On a terminal it redraws the tables in place; otherwise it prints them one after another.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from raftlog.cli.advice import format_error_for_shell
from raftlog.cli.durations import duration_parser
from raftlog.cli.flags import flag_option
from raftlog.cli.health import DESCRIBE_TIMEOUT_S, WAITING_FOR_BROKERS, health_json, verdict
from raftlog.cli.session import (
    ClusterOption,
    JsonOption,
    connected,
    console,
    outlive_ray_head,
    print_json,
    silence_library_stderr,
    waiting_for,
)
from raftlog.cli.tables import Cell, Styled, Table
from raftlog.errors import RaftlogError
from raftlog.util.units import format_rounded_duration, format_rounded_size

if TYPE_CHECKING:
    from rich.console import Console, RenderableType

    from raftlog.client.admin.descriptions import (
        BrokerDescription,
        ClusterDescription,
        DeadLetterCount,
        GroupDescription,
        PartitionDescription,
        TopicDescription,
    )
    from raftlog.client.admin.health import Health, Problem, Readers
    from raftlog.client.admin.queues import QueueDescription
    from raftlog.client.admin.rates import Rates
    from raftlog.client.admin.replicas import ReplicaDescription

INTERVAL_S: Final = 2.0
_INTERVAL_MIN_S: Final = 0.1
_NODES_NAMED_MAX: Final = 3
_NUMERIC_COLUMNS: Final = frozenset(
    {"partition", "partitions", "term", "start", "committed", "end", "replicas held", "leads", "pid"}
    | {"records/s", "MB/s in", "MB/s out", "elections", "dirty"}
)


def status(
    ctx: typer.Context,
    seconds: Annotated[
        float | None,
        typer.Argument(
            metavar="[TIME]",
            parser=duration_parser(_INTERVAL_MIN_S),
            help="With --watch: the refresh interval. Default: 2s.",
        ),
    ] = None,
    cluster: ClusterOption = "default",
    watch: Annotated[
        bool, flag_option("--watch", "-w", help="Keep refreshing, and show rates, until Ctrl-C.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Show the cluster's health, with advice on any problems. Then list the brokers, each partition's leader,
    term and commit position, and how far and why replicas are lagging.

    The column "behind by" counts offsets or, if those are unknown, entries of the Raft log, each of which
    holds one batch. In Python, this is in the replica_states of each partition of log.describe_topic. On
    Kubernetes, the command also names each broker's pod and worker group, and for a lost broker its last
    known pod.
    """
    if seconds is not None and not watch:
        raise typer.BadParameter("TIME can only be used with --watch")
    if watch:
        # Ray would end this process once its head node has been down for a minute, although watching needs
        # only the brokers.
        outlive_ray_head()
    with connected(ctx, cluster, explain=False) as log:
        if watch:
            # Log lines from Ray's libraries would corrupt the tables that are redrawn on the terminal.
            silence_library_stderr(ctx)
        from raftlog.client.admin.health import check_deployments, look_at, readers_of

        def describe_with_notice() -> tuple[ClusterDescription, list[TopicDescription]]:
            with waiting_for(WAITING_FOR_BROKERS):
                return look_at(log, DESCRIBE_TIMEOUT_S)

        watcher = Watcher(
            partial(look_at, log, DESCRIBE_TIMEOUT_S) if watch else describe_with_notice,
            partial(time.sleep, seconds or INTERVAL_S),
            readers=lambda seen: readers_of(log, seen, DESCRIBE_TIMEOUT_S),
            deployments=lambda seen, topics: check_deployments(log, seen, topics, DESCRIBE_TIMEOUT_S),
        )

        if as_json:
            for snapshot in watcher.snapshots(forever=watch):
                print_json(snapshot.as_json())
        elif watch:
            _watch(console(), watcher)
        else:
            for snapshot in watcher.snapshots(forever=False):
                for block in snapshot.blocks():
                    console().print(block)


# -- polling -------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class StatusSnapshot:
    """A snapshot of a cluster's status.

    Args:
        at: When the snapshot was taken, in seconds on the watcher's clock.
        cluster: The cluster and its brokers.
        topics: The topics and their partitions.
        trouble: The error message if no broker responded. In that case, the other fields have only the names
            from the last successful snapshot.
        brokers: The rates since the previous snapshot, by broker id, for the brokers that responded both
            times. The first snapshot has None here.
        partitions: Records per second, by (topic, partition).
        groups: The consumer groups.
        queues: The task queues.
        dead_letters: The dead letters of all groups.
        deployments: The problems of deployments.
    """

    at: float
    cluster: ClusterDescription
    topics: list[TopicDescription]
    trouble: str = ""
    brokers: dict[int, Rates] | None = None
    partitions: dict[tuple[str, int], float] = field(default_factory=dict)
    groups: list[GroupDescription] = field(default_factory=list)
    queues: list[QueueDescription] = field(default_factory=list)
    dead_letters: list[DeadLetterCount] = field(default_factory=list)
    deployments: list[Problem] = field(default_factory=list)

    @property
    def health(self) -> Health:
        """The cluster's health, as judged from this snapshot."""
        from raftlog.client.admin.health import judge

        return judge(
            self.cluster,
            self.topics,
            self.groups,
            queues=self.queues,
            dead_letters=self.dead_letters,
            deployments=self.deployments,
        )

    def since(self, before: StatusSnapshot) -> StatusSnapshot:
        """Return a copy of this snapshot that includes the rates since the snapshot ``before``."""
        from raftlog.client.admin.rates import broker_rates, partition_rates

        # The lower limit prevents a division by zero if the clock has not advanced.
        seconds = max(self.at - before.at, 1e-3)
        rates = broker_rates(before.cluster, self.cluster, seconds)
        records = partition_rates(before.topics, self.topics, seconds)
        return replace(self, trouble="", brokers=rates, partitions=records)

    def as_json(self) -> dict[str, Any]:
        """Return the value that ``--json`` prints. The first snapshot has no rates."""
        health = self.health
        fields: dict[str, Any] = {"cluster": self.cluster, "topics": self.topics}
        if not self.trouble:
            fields["health"] = health_json(health)
        if self.brokers is not None:
            fields["rates"] = self.brokers
        if self.trouble:
            fields["trouble"] = self.trouble
        return fields

    def blocks(self) -> Iterator[RenderableType]:
        """Yield the lines and tables to print."""
        if self.trouble:
            yield _format_no_response(self.trouble)
        else:
            yield from verdict(self.health, in_detail=True)

        yield f"cluster [bold]{self.cluster.name}[/bold]  {self.cluster.cluster_id}"
        if (saved := archive_line(self.cluster)) is not None:
            yield saved

        yield ""
        yield brokers_table(self.cluster, self.brokers)
        yield from _nodes_without_brokers(self.cluster)
        if self.topics:
            yield ""
            # ``self.brokers`` and ``self.partitions`` hold rates, which the first snapshot does not have.
            yield partitions_table(self.topics, None if self.brokers is None else self.partitions)
        if (lagging := replicas_table(self.topics, self.cluster)) is not None:
            yield ""
            yield lagging

        yield ""
        yield _summary(self)


def _nodes_without_brokers(cluster: ClusterDescription) -> Iterator[RenderableType]:
    """Yield lines that explain why some nodes of the Ray cluster run no broker, one line per reason."""
    from rich.text import Text

    for reason, nodes in cluster.nodes_without_brokers.items():
        more = len(nodes) - _NODES_NAMED_MAX
        named = ", ".join(nodes[:_NODES_NAMED_MAX]) + (f" and {more} more" if more > 0 else "")
        yield Text(f"no broker on node{'s' * (len(nodes) > 1)} {named}: {reason}")


def archive_line(cluster: ClusterDescription) -> str | None:
    """Return a line that says how much data would be lost if all disks failed now, or None if there is no
    archive.
    """
    from raftlog.client.admin.health import knows_cut, unsaved_s

    missing_s = unsaved_s(cluster)
    if missing_s is None:
        return None
    span = f"{'the' if knows_cut(cluster) else 'at least the'} last {format_rounded_duration(missing_s)}"
    return f"if all disks were lost now, {span} would be missing in the archive"


class Watcher:
    """Polls a cluster's status.

    Args:
        look: Returns descriptions of the cluster and its topics, or raises RaftlogError if no broker
            responds.
        sleep: Waits until the next poll.
        clock: Returns the time in seconds.
        readers: Returns the groups, queues and dead letters of the described cluster.
        deployments: Returns the problems of the described cluster's deployments.
    """

    def __init__(
        self,
        look: Callable[[], tuple[ClusterDescription, list[TopicDescription]]],
        sleep: Callable[[], None],
        clock: Callable[[], float] = time.monotonic,
        readers: Callable[[ClusterDescription], Readers] | None = None,
        deployments: Callable[[ClusterDescription, list[TopicDescription]], list[Problem]] | None = None,
    ) -> None:
        self._describe_cluster = look
        self._sleep = sleep
        self._clock = clock
        self._readers = readers
        self._deployments = deployments

    def _take_snapshot(self) -> StatusSnapshot:
        at = self._clock()
        cluster, topics = self._describe_cluster()
        groups, queues, letters = ([], [], []) if self._readers is None else self._readers(cluster)
        problems = [] if self._deployments is None else self._deployments(cluster, topics)
        return StatusSnapshot(
            at, cluster, topics, groups=groups, queues=queues, dead_letters=letters, deployments=problems
        )

    def snapshots(self, *, forever: bool) -> Iterator[StatusSnapshot]:
        """Yield a status snapshot. With ``forever``, keep yielding snapshots, each with the rates since the
        last successful one.

        Raises:
            RaftlogError: No broker responded to the first poll.
        """
        from raftlog.client.admin.unknown import cluster_without_brokers, topic_without_brokers

        before = self._take_snapshot()
        yield before
        while forever:
            self._sleep()
            try:
                now = self._take_snapshot()
            except RaftlogError as error:
                cluster = cluster_without_brokers(before.cluster)
                topics = list(map(topic_without_brokers, before.topics))
                yield StatusSnapshot(before.at, cluster, topics, trouble=format_error_for_shell(error))
            else:
                yield now.since(before)
                before = now


def _watch(out: Console, watcher: Watcher) -> None:
    if not out.is_terminal:
        for snapshot in watcher.snapshots(forever=True):
            for block in snapshot.blocks():
                out.print(block)
            out.print()
        return
    from rich.console import Group
    from rich.live import Live

    with Live(console=out, auto_refresh=False, vertical_overflow="ellipsis") as live:
        for snapshot in watcher.snapshots(forever=True):
            live.update(Group(*snapshot.blocks()), refresh=True)


# -- tables --------------------------------------------------------------------------------------------------


def brokers_table(described: ClusterDescription, rates: dict[int, Rates] | None = None) -> Table:
    """Build the table of brokers, including their rates if ``rates`` is given."""
    has_kafka = any(broker.kafka for broker in described.brokers)
    has_pods = any(broker.pod for broker in described.brokers)
    has_groups = any(broker.worker_group for broker in described.brokers)
    # Multiplying a list by a boolean includes the column only if some broker has a value for it.
    names = ["broker", "state", *["pod"] * has_pods, *["worker group"] * has_groups, "address"]
    names += [*["for Kafka clients"] * has_kafka, "node", "pid", "replicas held", "leads"]
    if rates is not None:
        names += ["records/s", "MB/s in", "MB/s out", "elections"]
    # On a narrow terminal, a pod's name is worth more than its address.
    optional = ("pid", "node", "replicas held", "for Kafka clients", *["address"] * has_pods)
    rows = Table(*names, right=_NUMERIC_COLUMNS, optional=optional)

    for broker in described.brokers:
        state = "joining" if broker.is_joining else broker.state
        colour = {"alive": "green", "lost": "red"}.get(state, "yellow")
        rows.add_row(
            str(broker.id),
            Styled(state, colour),
            *([broker.pod] if has_pods else []),
            *([broker.worker_group] if has_groups else []),
            "" if broker.is_joining else broker.address,
            *([broker.kafka] if has_kafka else []),
            broker.node_id[:12],
            str(broker.pid),
            str(broker.replicas),
            str(broker.leaders),
            *([] if rates is None else _rate_cells(rates.get(broker.id))),
        )
    return rows


def format_pod(broker: BrokerDescription) -> str:
    """Name a broker's pod and worker group, as far as they are known. Return "" if neither is."""
    parts = [("pod", broker.pod), ("worker group", broker.worker_group)]
    return " of ".join(f"{kind} {name}" for kind, name in parts if name)


def _rate_cells(rates: Rates | None) -> list[Cell]:
    if rates is None:  # There are no rates for a broker that is down or has just restarted.
        return [""] * 4
    elections = Styled(str(rates.elections), "yellow") if rates.elections else "0"
    return [
        f"{rates.records_in:,.0f}",
        f"{rates.bytes_in / 1e6:.2f}",
        f"{rates.bytes_out / 1e6:.2f}",
        elections,
    ]


def partitions_table(
    topics: list[TopicDescription], record_rates: dict[tuple[str, int], float] | None = None
) -> Table:
    """Build the table of partitions, with the leader, term, replicas, offsets and lagging replicas of each.

    If ``record_rates`` is given, the table includes records per second. If any topic is compacted, it also
    shows how much was written since the last compaction.
    """
    from raftlog.config.kafka_settings import is_compacted

    headers = ["topic", "partition", "leader", "term", "replicas", "start", "committed", "end", "behind"]
    if record_rates is not None:
        headers.insert(-1, "records/s")
    # The "dirty" column is the share that was written since the last compaction. Optional columns are
    # inserted before the last one, "behind".
    has_dirty = any(is_compacted(topic.config) for topic in topics)
    if has_dirty:
        headers.insert(-1, "dirty")
    # On a narrow terminal, the columns in ``names`` may wrap, and those in ``optional`` may be dropped.
    rows = Table(
        *headers, right=_NUMERIC_COLUMNS, names=("topic",), optional=("term", "dirty", "start", "replicas")
    )

    for topic in topics:
        for partition in topic.partitions:
            figures = partition.term, partition.start_offset, partition.committed, partition.end_offset
            term, *offsets = ("?" if partition.records is None else str(figure) for figure in figures)
            cells: list[Cell] = [
                topic.name,
                str(partition.index),
                Styled("none", "red") if partition.leader is None else str(partition.leader),
                term,
                " ".join(map(str, partition.replicas)),
                *offsets,
                Styled(" ".join(map(str, partition.lagging)), "yellow"),
            ]
            if record_rates is not None:
                rate = record_rates.get((topic.name, partition.index))
                cells.insert(-1, "" if rate is None else f"{rate:,.0f}")
            if has_dirty:
                cells.insert(-1, _format_dirty_ratio(partition) if is_compacted(topic.config) else "")
            rows.add_row(*cells)
    return rows


def replicas_table(topics: list[TopicDescription], cluster: ClusterDescription | None = None) -> Table | None:
    """Build the table of followers that are not in sync, or return None if there are none.

    If ``cluster`` is given, its internal partitions are included. Replicas with the same broker, state, lag
    and reason share a row.
    """
    names_by_cells: dict[tuple[str, ...], list[str]] = {}
    for name, partition in _named_partitions(topics, cluster):
        for replica in partition.replica_states:
            if not replica.is_well:
                cells = str(replica.broker), replica.state, _format_lag(replica), replica.reason
                names_by_cells.setdefault(cells, []).append(name)
    if not names_by_cells:
        return None

    rows = Table(
        "replica of", "broker", "state", "behind by", "reason", right=_NUMERIC_COLUMNS, names=("replica of",)
    )
    for (broker, state, lag, reason), names in names_by_cells.items():
        more = f" and {len(names) - 1} more" if len(names) > 1 else ""
        rows.add_row(names[0] + more, broker, Styled(state, "yellow"), lag, reason)
    return rows


def _named_partitions(
    topics: list[TopicDescription], cluster: ClusterDescription | None
) -> list[tuple[str, PartitionDescription]]:
    """Return the partitions of these topics, and the cluster's internal ones, each with its name."""
    all_topics = [*topics, *(cluster.internal if cluster else ())]
    partitions = [
        (f"{topic.name}[{partition.index}]", partition)
        for topic in all_topics
        for partition in topic.partitions
    ]
    if cluster is not None and cluster.metadata is not None:
        partitions.append(("metadata", cluster.metadata))
    return partitions


def _format_lag(replica: ReplicaDescription) -> str:
    if replica.lag:
        return f"{replica.lag:,} offset{'s' * (replica.lag > 1)}"
    if replica.lag_entries:
        return f"{replica.lag_entries:,} {'entry' if replica.lag_entries == 1 else 'entries'}"
    return "?" if replica.lag is None and replica.lag_entries is None else "0"


def _format_dirty_ratio(partition: PartitionDescription) -> str:
    """Format the share of a compacted partition that was written since its last compaction."""
    if partition.size_bytes is None:
        return "?"
    size = partition.clean_bytes + partition.dirty_bytes
    return f"{partition.dirty_bytes / max(size, 1):.0%} of {format_rounded_size(size)}"


def is_under_replicated(partition: PartitionDescription) -> bool:
    """Return whether a replica is lagging, or the partition has no leader that could report lag."""
    return partition.leader is None or bool(partition.lagging)


def _summary(snapshot: StatusSnapshot) -> str:
    """Return the last line of the status: live brokers, partitions, total rates and under-replicated
    partitions.
    """
    # ``trouble`` is the error message if no broker has responded.
    if snapshot.trouble:
        return _format_no_response(snapshot.trouble)

    partitions = [partition for topic in snapshot.topics for partition in topic.partitions]
    behind = sum(map(is_under_replicated, partitions))
    states = [broker.state for broker in snapshot.cluster.brokers]
    counts = f"{len(states) - states.count('lost')} of {len(states)} brokers alive"
    if "draining" in states:  # Draining brokers count as alive, because they serve until they are empty.
        counts += f" ({states.count('draining')} draining)"
    if joining := sum(broker.is_joining for broker in snapshot.cluster.brokers):
        counts += f", {joining} joining"
    counts += f", {len(partitions)} partitions"

    # These are the brokers' rates, which the first snapshot does not have.
    if snapshot.brokers is not None:
        rates = snapshot.brokers.values()
        counts += f", {sum(rate.records_in for rate in rates):,.0f} records/s"
        counts += f", {sum(rate.bytes_in for rate in rates) / 1e6:.2f} MB/s in"
        counts += f", {sum(rate.bytes_out for rate in rates) / 1e6:.2f} MB/s out"

    if offline := sum(partition.leader is None for partition in partitions):
        counts += f", [red]{offline} without leader[/red]"
    if behind:
        return f"{counts}, [yellow]{behind} under-replicated[/yellow]"
    return f"{counts}, [green]none under-replicated[/green]"


def _format_no_response(why: str) -> str:
    from rich.markup import escape

    return f"[red]no response: {escape(why)}[/red]"

"""Finds everything that is connected to a group through topics, for the picture on the group's page.

The sample holds only what the console's user may see, so a hidden topic or group ends the search. The browser
folds and arranges the result (``static/flow_graph.js``).
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Any

from raftlog.client.admin.descriptions import QUEUE_PROTOCOL, DeadLetterCount, GroupDescription
from raftlog.client.admin.queues import QueueDescription
from raftlog.client.admin.stages import StageRow, find_slowest, row_of
from raftlog.console.sampler import Sample
from raftlog.record.mirror_notes import mirrored_topic
from raftlog.record.pipeline_layout import late_topic_of, pipeline_of_stage
from raftlog.record.table_findings import TABLES_PREFIX


@dataclass(eq=False)
class Node:
    """A processor, mirror, table loader, consumer group or queue."""

    kind: str
    stage: StageRow
    pipeline: str
    """The pipeline of which the group is a stage, or otherwise the group's own name."""
    reads: Sequence[str]
    writes: list[str]
    """The topics that receive its results, dead letters and late records."""
    dead: dict[str, int]
    """The number of its dead letters in each topic."""
    late: dict[str, int]
    is_in_chain: bool = False
    """Whether records flow between this node and the pipeline whose page is shown, in either direction."""


def describe_flow(shown: GroupDescription, sample: Sample) -> dict[str, Any] | None:
    """Return what the picture on a group's page shows, or None if no processor or mirror is connected."""
    groups = sample.groups | {shown.name: shown}
    nodes = [_node_of_group(each, sample) for each in groups.values()]
    pipeline = pipeline_of_stage(shown.name) or shown.name
    own = [each for each in nodes if each.pipeline == pipeline]
    processed = {each.name for each in groups.values() if each.protocol == QUEUE_PROTOCOL}
    nodes += [_node_of_queue(each, sample) for each in sample.queues if each.group not in processed]
    reads, writes, touches = (
        attrgetter("reads"),
        attrgetter("writes"),
        lambda node: [*node.reads, *node.writes],
    )
    connected = _reachable(own, nodes, touches, touches)
    if not any(each.kind in ("processor", "mirror") for each in connected):
        return None
    upstream, downstream = _reachable(own, nodes, reads, writes), _reachable(own, nodes, writes, reads)
    for node in (*upstream, *downstream):
        node.is_in_chain = True

    def slowest_of(chain: list[Node]) -> GroupDescription | None:
        return find_slowest(groups[each.stage.group] for each in chain if each.kind != "queue")

    # A slow reader of the results does not delay the pipeline itself, so it comes second.
    slowest = slowest_of(upstream) or slowest_of(downstream)
    return {
        "pipeline": pipeline,
        "slowest": slowest and slowest.name,
        "nodes": sorted(connected, key=lambda node: node.stage.group),
    }


def _reachable(
    start: list[Node],
    nodes: list[Node],
    exits: Callable[[Node], Iterable[str]],
    entrances: Callable[[Node], Iterable[str]],
) -> list[Node]:
    """Return the nodes that can be reached from ``start``, given the topics that leave and enter a node."""
    entered = defaultdict(list)
    for node in nodes:
        for topic in entrances(node):
            entered[topic].append(node)
    found, left = dict.fromkeys(start), list(start)
    while left:
        for topic in exits(left.pop()):
            new = [each for each in entered.pop(topic, ()) if each not in found]
            found.update(dict.fromkeys(new))
            left += new
    return list(found)


def _node_of_group(group: GroupDescription, sample: Sample) -> Node:
    row, pipeline = row_of(group, holds_back=False), pipeline_of_stage(group.name) or group.name
    if (copy := mirrored_topic(group.name)) is not None:
        # A mirror has offsets in the topic that it writes, and reads nothing from this cluster.
        return Node("mirror", row, pipeline, [], [copy] if copy in sample.topics else [], {}, {})
    kind = "processor" if group.processor is not None or pipeline != group.name else "consumers"
    if any(each.metadata.startswith(TABLES_PREFIX) for each in group.offsets):
        kind = "loader"
    dead, time = _by_topic(group.dead_letters or ()), group.processor and group.processor.event_time
    late = {late_topic_of(pipeline): time.late} if time and time.late else {}
    late = {topic: count for topic, count in late.items() if topic in sample.topics}
    writes = [topic for topic in (row.sink, *dead, *late) if topic in sample.topics]
    return Node(kind, row, pipeline, row.sources, writes, dead, late)


def _node_of_queue(queue: QueueDescription, sample: Sample) -> Node:
    row = StageRow(queue.group, [queue.topic], None, queue.size, holds_back=False, workers=len(queue.workers))
    dead = _by_topic(
        each for each in sample.dead_letters if (each.topic, each.group) == (queue.topic, queue.group)
    )
    return Node("queue", row, queue.group, row.sources, list(dead), dead, {})


def _by_topic(counts: Iterable[DeadLetterCount]) -> dict[str, int]:
    found = Counter[str]()
    for each in counts:
        found[each.dead_letter_topic] += each.count
    return dict(+found)  # The plus sign drops the topics whose dead letters were all retried or removed.

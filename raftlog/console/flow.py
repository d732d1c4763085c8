"""Finds everything that is connected to a group through topics, for the picture on the group's page.

The sample holds only what the console's user may see, so a hidden topic or group ends the search. The browser
folds and arranges the result (``static/flow_graph.js``).
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Any

from raftlog.client.admin.descriptions import QUEUE_PROTOCOL, DeadLetterCount, GroupDescription
from raftlog.client.admin.queues import QueueDescription
from raftlog.client.admin.stages import StageRow, find_slowest, row_of
from raftlog.console.sampler import Sample
from raftlog.model.mirror_notes import mirrored_topic
from raftlog.model.pipeline_layout import late_topic_of, pipeline_of_stage
from raftlog.model.table_findings import TABLES_PREFIX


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


def describe_flow(shown_group: GroupDescription, sample: Sample) -> dict[str, Any] | None:
    """Return what the picture on a group's page shows, or None if no processor or mirror is connected.

    The picture is a graph whose nodes are groups and queues, linked by the topics that they read and write.
    Its centre is the *pipeline* of ``shown_group``: all stages of the same processor, each of which is a
    group, or otherwise that group alone. ``sample`` is the console's latest snapshot of the cluster.
    """
    groups = sample.groups | {shown_group.name: shown_group}
    nodes = [_node_of_group(group, sample) for group in groups.values()]
    pipeline = pipeline_of_stage(shown_group.name) or shown_group.name
    pipeline_nodes = [node for node in nodes if node.pipeline == pipeline]
    # A queue that is also listed among the groups has a node already. Add nodes for the other queues.
    queues_with_node = {group.name for group in groups.values() if group.protocol == QUEUE_PROTOCOL}
    nodes += [_node_of_queue(queue, sample) for queue in sample.queues if queue.group not in queues_with_node]

    # Include everything that shares a topic with the pipeline, directly or not, in either direction.
    connected = _reachable(pipeline_nodes, nodes, exits=_all_topics, entrances=_all_topics)
    if not any(node.kind in ("processor", "mirror") for node in connected):
        return None

    # The chain is the part of the graph from which records flow into the pipeline, or to which they flow on.
    reads = attrgetter("reads")
    writes = attrgetter("writes")
    upstream = _reachable(pipeline_nodes, nodes, exits=reads, entrances=writes)
    downstream = _reachable(pipeline_nodes, nodes, exits=writes, entrances=reads)
    for node in (*upstream, *downstream):
        node.is_in_chain = True

    def slowest_of(chain: list[Node]) -> GroupDescription | None:
        return find_slowest(groups[node.stage.group] for node in chain if node.kind != "queue")

    # A slow reader of the results does not delay the pipeline itself, so it comes second.
    slowest = slowest_of(upstream) or slowest_of(downstream)
    return {
        "pipeline": pipeline,
        "slowest": slowest and slowest.name,
        "nodes": sorted(connected, key=lambda node: node.stage.group),
    }


def _all_topics(node: Node) -> list[str]:
    return [*node.reads, *node.writes]


def _reachable(
    start: list[Node],
    nodes: list[Node],
    exits: Callable[[Node], Iterable[str]],
    entrances: Callable[[Node], Iterable[str]],
) -> list[Node]:
    """Return the nodes that can be reached from ``start``, given the topics that leave and enter a node."""
    nodes_by_entrance = defaultdict(list)
    for node in nodes:
        for topic in entrances(node):
            nodes_by_entrance[topic].append(node)

    reached = dict.fromkeys(start)
    to_visit = list(start)
    while to_visit:
        for topic in exits(to_visit.pop()):
            new = [node for node in nodes_by_entrance.pop(topic, ()) if node not in reached]
            reached.update(dict.fromkeys(new))
            to_visit += new
    return list(reached)


def _node_of_group(group: GroupDescription, sample: Sample) -> Node:
    """Return a group's node in the picture, with its kind and the topics that it reads and writes."""
    row = row_of(group, holds_back=False)
    pipeline = pipeline_of_stage(group.name) or group.name
    if (mirror_topic := mirrored_topic(group.name)) is not None:
        # A mirror has offsets in the topic that it writes, and reads nothing from this cluster.
        writes = [mirror_topic] if mirror_topic in sample.topics else []
        return Node("mirror", row, pipeline, reads=[], writes=writes, dead={}, late={})

    dead = _by_topic(group.dead_letters or ())
    late = {}
    event_time = group.processor and group.processor.event_time
    if event_time and event_time.late and late_topic_of(pipeline) in sample.topics:
        late[late_topic_of(pipeline)] = event_time.late
    writes = [topic for topic in (row.sink, *dead, *late) if topic in sample.topics]
    return Node(
        _kind_of(group, pipeline), row, pipeline, reads=row.sources, writes=writes, dead=dead, late=late
    )


def _kind_of(group: GroupDescription, pipeline: str) -> str:
    """Return the kind of node for a group that is not a mirror."""
    # A group that loads tables lists them in the metadata of its committed offsets.
    if any(offset.metadata.startswith(TABLES_PREFIX) for offset in group.offsets):
        return "loader"
    is_regroup_stage = pipeline != group.name
    return "processor" if group.processor is not None or is_regroup_stage else "consumers"


def _node_of_queue(queue: QueueDescription, sample: Sample) -> Node:
    row = StageRow(
        queue.group,
        [queue.topic],
        None,
        queue.size,
        holds_back=False,
        workers=len(queue.workers),
        is_lag_complete=not queue.unavailable,
    )
    dead = _by_topic(
        letters
        for letters in sample.dead_letters
        if (letters.topic, letters.group) == (queue.topic, queue.group)
    )
    return Node("queue", row, queue.group, reads=row.sources, writes=list(dead), dead=dead, late={})


def _by_topic(counts: Iterable[DeadLetterCount]) -> dict[str, int]:
    by_topic = Counter[str]()
    for letters in counts:
        by_topic[letters.dead_letter_topic] += letters.count
    return dict(+by_topic)  # The plus sign drops the topics whose dead letters were all retried or removed.

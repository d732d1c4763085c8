"""Health rules for brokers, their placement on nodes, and the controller."""

from collections import Counter
from collections.abc import Iterator
from typing import Final

from raftlog.client.admin.descriptions import ClusterDescription
from raftlog.client.admin.health.phrases import (
    brokers_phrase,
    format_names,
    nodes_phrase,
    unresponsive_phrase,
)
from raftlog.client.admin.health.report import Problem
from raftlog.client.admin.health.survey import Survey
from raftlog.util.units import format_rounded_duration

CONTROLLER_SILENT_MAX_S: Final = 30
"""The controller is reported as a problem if it has not contacted any broker for this time. It normally polls
the brokers every two seconds, and Ray restarts its actor within a few seconds.
"""


def unreachable_brokers(survey: Survey) -> Iterator[Problem]:
    """Report running brokers that this client cannot reach."""
    for broker in survey.cluster.brokers:
        if broker.is_unreachable:
            yield Problem(
                "unreachable",
                "failing",
                f"this machine cannot reach broker {broker.id} at {broker.address}, although the other "
                "brokers can, so clients here cannot use the partitions that it leads",
                "check the firewall and the route to that address",
            )


def silent_controller(survey: Survey) -> Iterator[Problem]:
    """Report a controller that has stopped polling the brokers.

    Nothing is reported while the metadata has no leader: the controller cannot work then, and that problem is
    reported separately.
    """
    silent_s = survey.cluster.controller_silent_s or 0
    metadata = survey.cluster.metadata
    if silent_s > CONTROLLER_SILENT_MAX_S and metadata is not None and metadata.leader is not None:
        start = survey.command("raftlog start")
        yield Problem(
            "controller",
            "attention",
            f"the metadata actor has been silent for {format_rounded_duration(silent_s)}, so brokers that "
            "fail are neither restarted nor replaced",
            f"check Ray's head node; {start} starts the actor if it is gone",
        )


def background_failures(survey: Survey) -> Iterator[Problem]:
    """Report brokers whose background work has met an unexpected exception."""
    for broker in survey.cluster.brokers:
        if broker.background_failures:
            yield Problem(
                "background",
                "attention",
                f"on broker {broker.id}, {', and '.join(broker.background_failures)}",
                "this is a bug in raftlog, so please report it with the traceback from the broker's log; "
                f"{survey.command('raftlog restart')} starts any work again that has stopped",
            )


def unresponsive_brokers(survey: Survey) -> Iterator[Problem]:
    """Report brokers that do not respond and may still hold replicas."""
    lost = lost_brokers(survey.cluster)
    if lost:
        do = (
            f"check that Ray is running on {nodes_phrase(lost)}; a permanently lost broker is replaced "
            "automatically"
        )
        # By default, the user is advised to check that Ray is running. If the broker's node has reported a
        # more specific cause, such as an inaccessible disk or a different raftlog version, show that cause
        # instead.
        causes = (broker.start_obstacle for broker in survey.cluster.brokers if broker.id in lost)
        cause = next(filter(None, causes), None)
        yield Problem("lost", "attention", unresponsive_phrase(lost), cause or do)


def lost_brokers(cluster: ClusterDescription) -> list[int]:
    """Return the ids of the unresponsive brokers that may still hold replicas.

    A broker that was drained before it stopped is not included. If the metadata group was not described, the
    replica counts are incomplete, so all unresponsive brokers are included.
    """
    lost = [broker for broker in cluster.brokers if broker.state == "lost" and not broker.is_unreachable]
    return [broker.id for broker in lost if broker.replicas or cluster.metadata is None]


def stuck_drains(survey: Survey) -> Iterator[Problem]:
    """Report draining brokers that hold replicas which no other broker can take."""
    draining = {broker.id for broker in survey.cluster.brokers if broker.state == "draining"}
    staying = {broker.id for broker in survey.cluster.brokers if broker.state == "alive"}
    # A replica cannot move if every broker that stays already holds a replica of the same partition.
    stuck = {
        broker
        for topic in survey.topics
        for partition in topic.partitions
        for broker in draining.intersection(partition.replicas)
        if staying <= set(partition.replicas)
    }

    if stuck:
        undo = survey.command("raftlog drain", *sorted(stuck), undo=True)
        yield Problem(
            "drain",
            "attention",
            f"{brokers_phrase(sorted(stuck))} cannot be drained, because no other broker can take the "
            "replicas",
            f"add a node, or cancel the drain with {undo}; do nothing if the node is only restarting",
        )


def single_node_risks(survey: Survey) -> Iterator[Problem]:
    """Report Raft groups that would lose their majority if a single node failed.

    Partitions with fewer than three replicas are left out, as they are not meant to survive a failure.
    A Ray cluster of one node is not reported either, because that is how people develop and test.
    """
    cluster = survey.cluster
    node_of = {broker.id: broker.node_id for broker in cluster.brokers}
    if len(set(node_of.values())) < 2 and not cluster.nodes_without_brokers:
        return

    groups_at_risk: dict[str, None] = {}
    critical_nodes: set[str] = set()
    for name, voters in _voters_by_raft_group(survey).items():
        for node, votes in Counter(node_of[voter] for voter in voters if voter in node_of).items():
            leaves_no_majority = 2 * votes >= len(voters)
            if leaves_no_majority:
                groups_at_risk[name] = None
                critical_nodes.add(node)

    if groups_at_risk:
        brokers = brokers_phrase([broker for broker in node_of if node_of[broker] in critical_nodes])
        which = f"the node of {brokers}" if len(critical_nodes) == 1 else f"any one of the nodes of {brokers}"
        yield Problem(
            "placement",
            "attention",
            f"losing {which} would leave {format_names(groups_at_risk)} without a majority",
            "run brokers on at least three nodes; raftlog then spreads the replicas by itself",
        )


def _voters_by_raft_group(survey: Survey) -> dict[str, list[int]]:
    """Map the names of the metadata and of all partitions with at least three replicas to their brokers."""
    metadata = survey.cluster.metadata
    groups = {} if metadata is None else {"the metadata": metadata.replicas}
    for topic in survey.all_topics:
        replicated = (partition for partition in topic.partitions if len(partition.replicas) >= 3)
        groups |= {f"{topic.name}[{partition.index}]": partition.replicas for partition in replicated}
    return groups

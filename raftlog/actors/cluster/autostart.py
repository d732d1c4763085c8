"""Implements ``raftlog autostart``, which makes a cluster return by itself whenever Ray's head starts.

The command only creates the metadata actor, in a mode in which it can do nothing but recover. The actor then
waits for as long as it takes the nodes with the cluster's data to join.
"""

import time
from typing import Final

import msgspec

from raftlog.actors.cluster import awaited_clusters, discovery, launch
from raftlog.actors.nodes.label_selectors import excluded_node_ids
from raftlog.actors.nodes.node_inventory import alive_nodes
from raftlog.actors.ray_connection import attach_ray
from raftlog.actors.waiting import waiting_for
from raftlog.client.cluster.start_options import StartOptions
from raftlog.errors import AlreadyRunning, DataNotNew, NoRay, NotRunning

_HEAD_TIMEOUT_S: Final = 300.0
_POLL_S: Final = 1.0


def wait_for_ray() -> None:
    """Attach to Ray, whose head may be starting at this moment.

    Raises:
        NoRay: Ray did not come up within five minutes.
    """
    deadline = time.monotonic() + _HEAD_TIMEOUT_S
    with waiting_for("Ray's head to start"):
        while True:
            try:
                return attach_ray(log_to_driver=False)
            except NoRay:
                if time.monotonic() >= deadline:
                    raise
            time.sleep(_POLL_S)


def start_when_ready(options: StartOptions) -> bool:
    """Create a metadata actor that recovers the cluster as soon as its nodes are there.

    Returns:
        False if the cluster already has a metadata actor, which is then left as it is.
    """
    spec, _ = launch.cluster_spec(msgspec.structs.replace(options, recover_only=True), wait_for_ray)
    # Record that the cluster is waiting for the nodes with its data. Otherwise a program that calls
    # ``raftlog.start`` while those nodes are still booting would find no data, and could restore the cluster
    # from the archive instead.
    awaited_clusters.add(spec, overwrite=True)

    automatic = msgspec.structs.replace(spec, is_automatic=True)
    with waiting_for("Ray to start the metadata actor"):
        # The actor must exist before this process exits, or Ray would give up on creating it.
        actual = launch.retry_if_actor_dies(lambda: launch.spec_of(launch.create_metadata_actor(automatic)))
    return actual.asked_by == spec.asked_by  # If the ids differ, an earlier call has created the actor.


def create_or_recover(options: StartOptions, nodes: int) -> bool:
    """Wait for the brokers' nodes, and create a cluster if none of them has data. Otherwise, recover it.

    Args:
        options: The cluster's options.
        nodes: The number of nodes to wait for. A node that has not joined yet may hold an earlier cluster.

    Returns:
        Whether a cluster was created.

    Raises:
        NotRunning: There is data, but the cluster cannot be recovered from it, or was shut down on purpose.
    """
    spec, _ = launch.cluster_spec(options, wait_for_ray)

    def joined() -> int:
        return len(alive_nodes().keys() - excluded_node_ids(spec.label_selector))

    with waiting_for(lambda: f"the brokers' nodes to join Ray ({joined()} of {nodes} have joined)"):
        while joined() < nodes:
            time.sleep(_POLL_S)

    try:
        launch.start(msgspec.structs.replace(options, new=True))
    except (AlreadyRunning, DataNotNew) as error:
        start_when_ready(options)
        _wait_until_running(options.name, error.message)
        return False
    return True


def _wait_until_running(name: str, why_not_created: str) -> None:
    """Wait until the automatic start has recovered the cluster. Its last attempt may predate the nodes."""
    deadline = time.monotonic() + launch.START_TIMEOUT_S
    while True:
        try:
            discovery.find(name, launch.START_TIMEOUT_S)
        except NotRunning as error:
            if error.details.get("is_shut_down"):
                raise
            if time.monotonic() >= deadline:
                raise NotRunning(f"{why_not_created}; {error.message}", **error.details) from None
            time.sleep(_POLL_S)
        else:
            return

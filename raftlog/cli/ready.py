"""``raftlog health --ready``: decides whether this machine is ready, for Kubernetes' readiness probe.

The probe runs every few seconds for the life of a pod, so it avoids Ray where it can. While a broker runs on
this machine, its identity file holds all that is needed to connect. Only otherwise is Ray asked, to find out
why no broker runs.
"""

import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import typer

from raftlog.api.log import Log
from raftlog.cli.advice import format_error_for_shell, suggest
from raftlog.cli.session import responds, session
from raftlog.client.admin.readiness import is_of_this_machine
from raftlog.client.cluster.connections import Bootstrap
from raftlog.client.cluster.options_file import configured_data_dir
from raftlog.config.environment import Environment
from raftlog.errors import DamagedData, IncompatibleVersion, NotRunning
from raftlog.storage.identity import IDENTITY_PATH, Identity, parse_identity
from raftlog.util.raylets import raylets

GRACE_S: Final = 300.0
"""For how long after the start of its Ray node a machine with a broker's data is ready without a cluster.

KubeRay runs a RayJob only after all pods are ready, and that job may be what starts the cluster.
"""


class Readiness(NamedTuple):
    """The probe's verdict, and the line that explains it."""

    is_ready: bool
    says: str


def check_readiness(
    ctx: typer.Context,
    cluster: str,
    find_fault: Callable[[Log, Mapping[int, str | None]], str],
    *,
    allow_shutdown: bool = False,
) -> Readiness:
    """Check whether the brokers of this machine are running and in sync.

    Args:
        ctx: The command's context.
        cluster: The cluster's name.
        find_fault: Asks a running cluster why this machine is not ready, and returns "" if it is. The second
            argument maps each broker with data on this machine to the id of the cluster that the data
            belongs to, or to None if the broker's identity file is unreadable.
        allow_shutdown: Count the machine as ready if the cluster was shut down on purpose.

    Raises:
        RaftlogError: Ray, the metadata actor or all brokers do not respond.
    """
    stored = _stored_brokers(cluster)
    connect = session(ctx).connect
    try:
        identities = [identity for identity in stored.values() if identity]
        log = _connect_to_local_broker(cluster, identities) or connect(cluster)
    except NotRunning as error:
        # A machine can be ready without a running cluster, for example before the first start. None means
        # that the error does not tell whether it is.
        readiness = _readiness_if_not_running(cluster, error, sorted(stored), allow_shutdown=allow_shutdown)
        if readiness is None:
            raise
        return readiness

    cluster_ids = {
        broker_id: identity.cluster_id if identity else None for broker_id, identity in stored.items()
    }
    with log:
        why = find_fault(log, cluster_ids)
    return Readiness(not why, f"not ready: {why}" if why else "ready")


def _readiness_if_not_running(
    cluster: str, error: NotRunning, stored_broker_ids: list[int], *, allow_shutdown: bool
) -> Readiness | None:
    """Decide whether this machine is ready although the cluster is not running, or return None if unknown."""
    if allow_shutdown and _was_shut_down(cluster, error):
        return Readiness(True, f"ready: cluster {cluster!r} was shut down on purpose")
    # An automatic start is waiting for the nodes with the cluster's data.
    if error.details.get("is_waiting"):
        # The error's default hint recommends `raftlog start`, which would bootstrap on empty disks.
        reason = format_error_for_shell(error) if "hint" in error.details else error.message
        return Readiness(False, f"not ready: {reason}")
    # Ray has no metadata actor for this cluster at all.
    if error.details.get("is_absent"):
        return _without_cluster(error, stored_broker_ids)
    return None


def _was_shut_down(cluster: str, error: NotRunning) -> bool:
    """Return whether a cluster that is not running was shut down on purpose."""
    data_dir = configured_data_dir(cluster)
    if not error.details.get("is_absent") or data_dir is None:
        # Rely on the error if it came from the cluster's metadata actor, which has checked on all nodes how
        # the cluster last stopped. Also rely on it if this machine has no data directory to read instead.
        return bool(error.details.get("is_shut_down"))
    # Imported here, because ``start_records`` imports Ray, which is slow.
    from raftlog.actors.nodes.start_records import read_here

    record = read_here(data_dir)
    return record is not None and record.is_shut_down


def _without_cluster(error: NotRunning, stored: Sequence[int]) -> Readiness:
    """Judge a machine whose Ray cluster has no metadata actor. ``stored`` lists the brokers on its disk."""
    if not stored:
        return Readiness(True, f"ready: {error.message}")

    what = (
        f"this machine holds the data of broker{'s' * (len(stored) > 1)} {', '.join(map(str, stored))}, but "
        f"there is {error.message}"
    )
    left_s = GRACE_S - min((raylet.age_s for raylet in raylets()), default=GRACE_S)
    if left_s > 0:
        return Readiness(
            True, f"ready for another {left_s:.0f} s, so that a job can start the cluster: {what}"
        )
    return Readiness(False, f"not ready: {what}; {suggest('raftlog start')} starts it")


def _stored_brokers(cluster: str) -> dict[int, Identity | None]:
    """Return the brokers of the cluster whose data is in the configured data directory, by broker id.

    The identity is None if its file cannot be read.
    """
    data_dir = configured_data_dir(cluster)
    if data_dir is None:
        return {}

    identities: dict[int, Identity | None] = {}
    for folder in Path(os.path.expandvars(data_dir)).expanduser().glob("broker-*"):
        number = folder.name.removeprefix("broker-")
        if not number.isdecimal():  # The folder was set aside, as in "broker-1.old".
            continue

        try:
            identity = parse_identity((folder / IDENTITY_PATH).read_bytes())
        except FileNotFoundError, NotADirectoryError:
            continue
        except OSError, DamagedData, IncompatibleVersion:
            identities[int(number)] = None
        else:
            if identity.cluster_name == cluster:
                identities[int(number)] = identity
    return identities


def _connect_to_local_broker(cluster: str, identities: Sequence[Identity]) -> Log | None:
    """Connect to a broker that runs on this machine, or return None if there is none.

    A broker's identity file has its last address and the cluster's secret, so this needs no call to Ray.
    """
    environment = Environment.read()
    if environment.servers or environment.user or environment.token:
        return None  # The caller has chosen how to connect.
    for identity in identities:
        _, host, port = identity.addresses.get(identity.broker_id, (0, "", 0))
        if is_of_this_machine(f"{host}:{port}"):
            bootstrap = Bootstrap(
                cluster,
                identity.cluster_id,
                secret=identity.secret,
                addresses=((host, port),),
                transport="streams",
                uses_tls=identity.needs_tls,
            )
            if responds(bootstrap):
                return Log(bootstrap)
    return None

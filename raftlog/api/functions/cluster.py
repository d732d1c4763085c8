"""The public functions that start, find, stop and check a cluster."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from raftlog.util.units import Size, Span

if TYPE_CHECKING:
    from raftlog.api.log import Log
    from raftlog.client.admin.health import Health
    from raftlog.config import BrokerConfig
    from raftlog.config.environment import Transport


def start(
    name: str = "default",
    brokers: int | None = None,
    data_dir: str | Path | None = None,
    ephemeral: bool = False,
    brokers_per_node: int = 1,
    replace_after: Span = 30.0,
    config: Mapping[str, Any] | BrokerConfig | None = None,
    new: bool = False,
    kafka_port: int | None = None,
    tls: Literal["auto"] | None = None,
    archive: str | None = None,
    take_over: bool = False,
    cut: int | None = None,
    move_archive: str | None = None,
    *,
    recover_only: bool = False,
    options_file: str | Path | None = None,
    label_selector: Mapping[str, str] | None = None,
    broker_cpus: float = 0,
    broker_memory: Size = 0,
    upgrade: bool = False,
) -> Log:
    """Start a cluster on Ray: create a new one, recover one from its data, or connect to one that is running.

    If Ray is not initialised, this function connects to the running Ray cluster, or starts one in this
    process. A running raftlog cluster keeps the settings that it was started with, and you get a warning if
    you pass different ones. A stopped cluster keeps the options and settings of its previous start that you
    do not pass, unless there is an options file. An INFO line on stderr says whether the cluster was created
    or recovered, in which directory, and what it has kept. In a deployed program, this function only
    connects.

    Args:
        name: the cluster's name.
        brokers: the number of brokers. By default there is one on every node of the Ray cluster, including
            nodes that are added later, up to 30. More brokers join when the amount of data or the load
            requires it. In a worker group that Ray's autoscaler resizes, only the group's minimum number of
            nodes get brokers.
        data_dir: the directory in which brokers keep their data on every node (each node expands ``~`` and
            ``$VARIABLES`` itself). Defaults to the environment variable RAFTLOG_DATA_DIR, then to the
            directory that this cluster used last, then to the user's data folder. A relative path starts at
            the caller's current directory, which must not be the ``working_dir`` of a Ray job. No
            cluster is created in the user's data folder if that is in memory, or in a container's own layer
            on Kubernetes or with several machines.
        ephemeral: keep the data in a temporary folder, which is removed with the cluster.
        brokers_per_node: the number of brokers on each node. Use more than 1 on nodes with many cores.
        replace_after: how many seconds a broker may be down before its replicas are copied to other brokers.
            The time starts when Ray declares the node dead, about 15 s after it died. The replicas of a spot
            node that is preempted, and of a broker that you drain, are copied immediately.
        config: settings of the brokers (``raftlog.config.BrokerConfig``).
        new: start an empty cluster, and fail if a cluster with this name is running or has data.
        kafka_port: also accept Kafka clients, on this port of each node (0 picks a free port).
            ``log.kafka_servers`` returns the addresses. See docs/kafka/clients.md.
        tls: "auto" requires TLS on all connections, with certificates signed by the cluster's own certificate
            authority. The setting is persistent, and also applies to a cluster that is already running. See
            docs/operate/security.md.
        archive: a folder in an object store, such as ``s3://bucket/folder``, to which the cluster copies its
            data continuously, so that older records can be removed from the brokers' disks. Defaults to the
            environment variable RAFTLOG_ARCHIVE. A cluster that already has an archive keeps it. If the disks
            are empty, the cluster is restored from the archive's newest snapshot. See
            docs/operate/archive.md.
        take_over: restore from the archive at once. Without this argument, a restore after a crash first
            waits for up to two minutes, to check that the previous cluster has stopped. Use it only if that
            cluster is gone. If the disks have data, start even though the archive is unreachable, is empty,
            is newer than the disks, or belongs to another cluster.
        cut: start from the restore point with this number instead of the newest one.
            ``raftlog archive points`` lists them.
        move_archive: switch to the archive at this URL, such as a copy of the current one. Pass "none" to
            continue without an archive.
        recover_only: only recover the cluster from its disks, and fail instead of creating or restoring one.
        options_file: a YAML file with the cluster's options. Defaults to the environment variable
            RAFTLOG_OPTIONS. Arguments that differ from their defaults override the file. See
            docs/operate/machines.md.
        label_selector: run brokers only on nodes that match this Ray label selector. For example,
            ``{"ray.io/market-type": "!spot", "ray.io/accelerator-type": ""}`` avoids spot and GPU nodes.
        broker_cpus: the number of CPUs to reserve for each broker, which Ray does not give to other work.
        broker_memory: the memory to reserve for each broker, such as "2GiB". Ray subtracts it only from the
            memory that other tasks and actors can reserve.
        upgrade: upgrade data that raftlog 1.x has written, which cannot be undone. Pass it for one start
            only. Like ``recover_only``, it never creates or restores a cluster. See docs/operate/upgrade.md.

    Raises:
        DataNotFound: the cluster has run here before, but its data is no longer in the same place.
        DataDirError, ConfigError, IncompatibleVersion: the cluster cannot be started. The message says why
            and what to do.
        AlreadyRunning: ``new``, ``cut`` or ``move_archive`` was given, but a cluster with this name is
            running. Or the running cluster lacks the requested data directory or archive.
    """
    arguments = locals()  # Take this copy before the imports add their names.
    from raftlog.api import lifecycle
    from raftlog.client.cluster.start_options import StartOptions

    return lifecycle.start(StartOptions.from_arguments(arguments))


def connect(
    name: str | None = None,
    timeout: float = 30.0,
    transport: Transport | None = None,
    *,
    servers: str | Iterable[str] | None = None,
    user: str | None = None,
    password: str | None = None,
    token: str | Callable[[], str] | None = None,
    ca_file: str | Path | None = None,
) -> Log:
    """Connect to a running cluster and return a new Log. This function never starts Ray.

    With ``servers``, you can connect from outside the Ray cluster, without Ray. You must then log in as a
    user, with a password or a token. Programs inside the Ray cluster have all permissions, unless they also
    log in as a user.

    Args:
        name: the cluster's name. Defaults to the environment variable RAFTLOG_CLUSTER, or "default".
        timeout: how long to wait for the cluster, in seconds.
        transport: how to reach the brokers. "streams" opens TCP connections to their ports. "actor" calls
            their Ray actors, which is slower but works for clients that cannot reach the ports (see
            bench/RESULTS.md). "auto" uses "streams" if a port responds and "actor" otherwise,
            and the Log's ``transport`` tells you which was chosen. Defaults to the environment variable
            RAFTLOG_TRANSPORT, or "streams".
        servers: the addresses of one or more brokers, as "host:port,host:port" or as a list. Defaults to the
            environment variable RAFTLOG_SERVERS.
        user: the user name to log in with. Defaults to RAFTLOG_USER.
        password: the user's password. Defaults to RAFTLOG_PASSWORD.
        token: an OAuth token (JWT) to log in with instead of a password, or a function that returns one and
            is called for each connection. Defaults to RAFTLOG_TOKEN.
        ca_file: a file with the CA certificates that the client trusts, as printed by `raftlog ca`. If it is
            given, all connections use TLS. Defaults to RAFTLOG_CA_FILE, or this machine's trust store.

    Raises:
        NotRunning: there is no Ray cluster, or no raftlog cluster with this name runs on it.
        ConfigError: the transport is unknown, or arguments are missing or contradict each other.
        AuthenticationFailed: the user name, password or token is wrong, or the broker's certificate is not
            trusted.
        ConnectionLost: no broker responds, by either transport (with "auto") or at any address (with
            ``servers``).
    """
    from raftlog.api import connect as clusters

    return clusters.connect(name, timeout, transport, servers, user, password, token, ca_file)


def shutdown(name: str = "default", force: bool = False) -> None:
    """Stop a cluster's brokers. The data is kept, unless the cluster was started as ephemeral.

    Args:
        name: the cluster's name.
        force: stop the cluster even if other processes are producing or consuming.

    Raises:
        NotRunning: there is no such cluster.
        ClusterInUse: other processes are producing or consuming. The message names them.
    """
    from raftlog.api import lifecycle

    lifecycle.shutdown(name, force)


def health(log: Log | None = None, lag_max: int = 100_000, timeout: float = 10.0) -> Health:
    """Check whether a cluster is healthy and, if it is not, report what is wrong and what to do.

    Args:
        log: the cluster. Defaults to the one that :func:`connect` finds.
        lag_max: how many records a consumer group may lag behind before this counts as a problem.
        timeout: how long to wait for the brokers to respond, in seconds.

    Returns:
        A report whose ``state`` is "well", "attention" or "failing", and whose ``problems`` list what is
        wrong. Its ``str()`` is a one-sentence summary, the first line of ``raftlog status``.
        ``raftlog.client.admin.health.judge`` builds the same report from descriptions that you already have.

    Raises:
        NotRunning, ConnectionLost, RequestTimeout: there is no such cluster, or no broker responds.
    """
    from raftlog.client.admin.health import check

    return check(connect() if log is None else log, lag_max, timeout)

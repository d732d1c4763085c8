"""The public functions for deployments, which are programs that raftlog keeps running."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raftlog.util.units import Size, Span

if TYPE_CHECKING:
    from raftlog.deployment.api import Deployment


def deploy(
    name: str,
    command: Sequence[str],
    *,
    working_dir: str | Path | None = ".",
    runtime_env: Mapping[str, Any] | None = None,
    replicas: int = 1,
    num_cpus: float = 0,
    num_gpus: float = 0,
    memory: Size = 0,
    resources: Mapping[str, float] | None = None,
    timeout: Span = 600.0,
    stop_first: bool = False,
    replace: bool = False,
    replace_groups: bool = False,
    cluster: str | None = None,
) -> Deployment:
    """Store a program in the cluster and keep it running, in place of its previous version::

        raftlog.deploy("embed", ["python", "embed.py"])

    The call returns when the new version has run for 30 seconds, and each of its groups has shown progress.
    It does nothing if the files, the command and the options are unchanged. See docs/process/deployments.md.

    After the gate has opened, the deploy fails if the program exits, if a group makes no progress for
    ``timeout``, or if a group without any success has ten dead letters, or after 30 seconds a failed call or
    ten late records. Records that were already failing with the same class of exception do not count. A
    failed version leaves its dead letters and late records behind, and any watermark that it has advanced.

    The deploy continues if this call is interrupted. A pause, a shutdown or ``replace`` makes it fail, but
    its version stays current if a record has succeeded. If the Ray cluster is lost while the version
    prepares, the version gets its full ``timeout`` again. Deploying a paused deployment only stores the
    version.

    A pool of workers is ready when its first worker has loaded. A loop with ``until`` needs no progress once
    it has ended, and raises SystemExit if a deploy or a pause interrupts it. A stream yields its first batch
    after 5 seconds, whatever its ``max_seconds``, and collecting a later batch counts as progress. A queue
    with only delayed tasks is idle.

    A deploy waits up to 2 minutes, or a shorter ``timeout``, for each group of the old version. A new group
    on the topic of a missing one stays at the gate meanwhile. If such a group appears only later, or in a
    version that was stored during a pause, the deployment is stalled until you repeat the deploy with
    ``replace_groups``. A rollback may always replace groups.

    A version keeps its ``timeout``, also for a rollback. To change it, repeat the deploy, which restarts
    nothing. Time without progress is counted across restarts of the program, but not of the supervisor.

    A list of packages that refers to the uploaded folder is installed again whenever the folder changes. With
    pip or uv, a console script of the node's Python, such as ``raftlog``, runs with the installed packages.
    Ray deletes unused code and packages on a node once they take 10 GB. To lower that limit, set
    ``RAY_RUNTIME_ENV_WORKING_DIR_CACHE_SIZE_GB`` and ``RAY_RUNTIME_ENV_PIP_CACHE_SIZE_GB`` for ``ray start``.

    Args:
        name: the deployment's name, 1 to 63 of the characters a-z A-Z 0-9 . _ -
        command: the program and its arguments. No shell interprets them.
        working_dir: the folder to upload, in which the command runs, or None to upload no files. ``.git``,
            ``.env``, virtual environments and whatever ``.gitignore`` lists are left out.
        runtime_env: Ray's runtime environment, such as ``{"pip": ["onnxruntime==1.32.0"]}``. Do not put
            secrets into its ``env_vars``, which Ray shows in its job table.
        replicas: how many copies of the program to run.
        num_cpus, num_gpus, memory, resources: what Ray reserves for each copy, not counting its actors.
        timeout: how long the version may take to become ready, and how long one of its groups may go without
            progress, in seconds.
        stop_first: stop the old version before the new one starts. Use this if there are no resources for
            both, or if the program never signals that it is ready to take over (see :func:`ready`).
        replace: abandon a deploy of the same name that is still in progress.
        replace_groups: allow a new group in place of an old one on the same topic, although the new group
            does not continue at the old group's offsets.
        cluster: the cluster's name. Defaults to the environment variable RAFTLOG_CLUSTER, or "default".

    Raises:
        DeployFailed: the new version has failed. The previous one keeps running or is started again, unless
            the new one may have changed state.
        DeployInProgress: another version is being deployed.
        ConfigError: an argument is invalid, or a limit is exceeded. Nothing was uploaded.
        DeploymentsUnavailable, NotRunning, IncompatibleVersion.
    """
    from raftlog.deployment import api

    program = api.program_of(
        command, replicas=replicas, num_cpus=num_cpus, num_gpus=num_gpus, memory=memory, resources=resources
    )
    deployment = api.Deployment(name, api.client_of(cluster))
    ticket = deployment._submit(
        program,
        working_dir=working_dir,
        runtime_env=runtime_env,
        timeout=timeout,
        stop_first=stop_first,
        replace=replace,
        replace_groups=replace_groups,
    )
    # The supervisor carries out the deploy. Wait for its outcome, and raise DeployFailed if it failed.
    deployment._wait_for(ticket, stop_first).check()
    return deployment


def deployments(cluster: str | None = None) -> dict[str, Deployment]:
    """Return the cluster's deployments by name.

    Args:
        cluster: the cluster's name. Defaults to the environment variable RAFTLOG_CLUSTER, or "default".

    Raises:
        DeploymentsUnavailable, NotRunning.
    """
    from raftlog.deployment import api

    client = api.client_of(cluster)
    return {status.name: api.Deployment(status.name, client) for status in client.statuses()}


def ready() -> None:
    """In a deployed program, report that it has started, and block until the previous version has stopped.

    Call this before a loop of your own. ``log.process``, ``queue.work`` and :func:`stream` do not need it.
    Outside a deployment, this function does nothing.
    """
    from raftlog.client.work import gate

    gate.ready()

"""Starts and stops clusters: implements ``raftlog.start`` and ``shutdown``."""

from __future__ import annotations

import contextlib
import logging
import time
import uuid
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec
import ray
from ray.exceptions import ActorDiedError, GetTimeoutError, RayError

from raftlog.actors import uv_hook
from raftlog.actors.broker import running_brokers
from raftlog.actors.cluster import awaited_clusters
from raftlog.actors.cluster.discovery import call_actor, find_metadata_actor, metadata_actor
from raftlog.actors.cluster.origin import Origin
from raftlog.actors.cluster.start_directory import choose_directory
from raftlog.actors.cluster.start_status import FailedAttempt, StartStatus
from raftlog.actors.cluster_spec import ClusterSpec
from raftlog.actors.delegate import runs_version_1, version_1_error
from raftlog.actors.metadata import MetadataActor
from raftlog.actors.nodes.data_dirs import resolve_data_dir
from raftlog.actors.nodes.label_selectors import check_selector
from raftlog.actors.options import NAMESPACE, Actor, metadata_name, metadata_options
from raftlog.actors.ray_connection import attach_or_start_ray, attach_ray, started_own_ray
from raftlog.actors.ray_internals import has_never_started
from raftlog.actors.waiting import waiting_for
from raftlog.archive.open_bucket import NO_ARCHIVE, open_bucket
from raftlog.client.cluster.cluster_client import Bootstrap
from raftlog.client.cluster.start_options import StartOptions
from raftlog.config import BrokerConfig
from raftlog.config.environment import Environment
from raftlog.errors import (
    AlreadyRunning,
    ConfigError,
    DataDirLocked,
    NotRunning,
    RaftlogError,
    RequestTimeout,
)
from raftlog.kafka import check_installed
from raftlog.util.commands import errors_for_cluster, shell_command
from raftlog.util.units import number_in
from raftlog.util.visible import redact_address

if TYPE_CHECKING:
    from raftlog.controller.controller import PlannedMove

logger = logging.getLogger("raftlog.actors")


START_TIMEOUT_S: Final = 120.0
_STOP_TIMEOUT_S: Final = 3600.0
"""The timeout for stopping a cluster. It is long because all data that is not yet archived is uploaded
first.
"""
_CALL_TIMEOUT_S: Final = 5.0
_FIRST_RESPONSE_TIMEOUT_S: Final = 10.0
"""How long a shutdown waits for a metadata actor that Ray has not started yet."""
_POLL_S: Final = 0.1
_REPLACED_RETRIES: Final = 3
_MEMORY_MIN: Final = 1 << 20
"""The smallest reservation of memory. A smaller number was probably meant in another unit than bytes."""
_LOOPBACK: Final = "127.0.0.1"

_origins: dict[str, Origin] = {}
"""Maps a cluster name to how that cluster was started (bootstrapped, recovered, restored or adopted).

Only clusters for which this process has called ``start`` are listed.
"""


def start(options: StartOptions) -> Bootstrap:
    """Attach to the cluster if it is running. Otherwise recover it from its data, or bootstrap it.

    If Ray is not initialised, this attaches to the running Ray cluster, or starts one in this process. A
    running cluster keeps its settings, and a warning lists those that differ from ``options``.

    Returns:
        The information that a client needs to connect to the cluster.

    Raises:
        DataDirError, ConfigError, IncompatibleVersion: The cluster cannot be started.
        AlreadyRunning: ``new``, ``cut`` or ``move_archive`` was given, but a cluster with this name is
            running. Also raised if the running cluster lacks the requested data directory or archive.
        RequestTimeout: Ray did not schedule an actor in time, or the actor did not respond.
    """
    spec, default_dir = cluster_spec(options)
    name = spec.name
    with errors_for_cluster(name), uv_hook.named_in_timeouts():
        bootstrap, running, origin = retry_if_actor_dies(lambda: _run(spec, default_dir))

    if running.asked_by != spec.asked_by:
        # The cluster was started by another call. Of that start's warnings, only those of a restore still
        # matter.
        restore_warnings = origin.warnings if origin.how == "restored" else []
        origin = Origin("adopted", running.data_dir, warnings=list(restore_warnings))
        _check_may_attach(spec, running)
        uv_hook.warn_if_workers_cannot_start()
    else:
        warn_of_job_environment(name)
    _log_origin(name, origin)
    # A directory or an archive that is only spelled differently is no conflict.
    differing = spec.differing_settings(running, default_dir)
    _warn_of_kept_settings(
        name, {key: differing[key] for key in differing if key not in ("data_dir", "archive")}
    )
    return bootstrap


def _check_may_attach(spec: ClusterSpec, running: ClusterSpec) -> None:
    """Raise AlreadyRunning if the start asks for something that the running cluster's start has not done."""
    has_same_move = running.moves_archive and running.config.get("archive") == spec.config.get("archive")
    needs_move = spec.moves_archive and not has_same_move
    if spec.new_id or needs_move or spec.cut not in (None, running.cut):
        raise AlreadyRunning(
            f"cannot apply the option new, cut or move_archive: cluster {spec.name!r} is already running, "
            f"with its data in {running.data_dir}"
        )

    if running.ephemeral and not spec.ephemeral:
        _check_may_use_ephemeral_cluster(spec)
    elif not spec.ephemeral:
        _check_same_directory(spec, running)
        _check_same_archive(spec)


def _check_same_directory(spec: ClusterSpec, running: ClusterSpec) -> None:
    """Raise AlreadyRunning if the start names another data directory than the running cluster has."""
    if (
        spec.is_usual
        or resolve_data_dir(spec.data_dir).resolve() == resolve_data_dir(running.data_dir).resolve()
    ):
        return
    raise AlreadyRunning(
        f"cannot use the data directory {spec.data_dir}: cluster {spec.name!r} is already running, with its "
        f"data in {running.data_dir}",
        hint="to use the running cluster, omit data_dir and RAFTLOG_DATA_DIR; to start a second cluster, "
        "give it another name",
    )


def _check_same_archive(spec: ClusterSpec) -> None:
    """Raise AlreadyRunning if the start names an archive that the running cluster does not use."""
    requested = str(spec.config.get("archive") or "").rstrip("/")
    if not requested:
        return
    actual = call_actor(metadata_actor(spec.name), "archive", timeout=START_TIMEOUT_S).rstrip("/")
    if actual and open_bucket(actual).url == open_bucket(requested).url:
        return

    state = f"with the archive {redact_address(actual)}" if actual else "without an archive"
    option = "move_archive (--move-archive)" if actual else "archive (--archive)"
    raise AlreadyRunning(
        f"cannot use the archive {redact_address(requested)}: cluster {spec.name!r} is already running "
        f"{state}",
        hint=f"run {shell_command('raftlog shutdown', cluster=spec.name)}, and then start it with {option}; "
        "to use the cluster as it is, omit archive and RAFTLOG_ARCHIVE",
    )


def _warn_of_kept_settings(name: str, settings: dict[str, object]) -> None:
    """Warn that a running cluster keeps these settings, although the start has asked for others."""
    kept_settings = ", ".join(
        f"{field}={'as many as needed' if (field, value) == ('brokers', None) else value}"
        for field, value in settings.items()
    )
    if kept_settings:
        logger.warning(
            "cluster %r is already running with %s: use %s to change its settings",
            name,
            kept_settings,
            shell_command("raftlog restart", cluster=name),
        )


def cluster_spec(options: StartOptions, attach: Callable[[], None] | None = None) -> tuple[ClusterSpec, str]:
    """Check the options, attach to Ray, and return the arguments for a metadata actor.

    Args:
        options: The options of the start.
        attach: Attaches to Ray. By default, a local Ray is started if there is none.

    Returns:
        The arguments, and the data directory that a start without ``data_dir`` would use.
    """
    kafka_port = {} if options.kafka_port is None else {"kafka_port": options.kafka_port}
    given_config: dict[str, Any] = BrokerConfig._given_in(options.config) | kafka_port
    settings = BrokerConfig(**given_config).model_dump(exclude_unset=True)
    if settings.get("kafka_port") is not None:
        check_installed()

    environment = Environment.read()
    # The archive can come from an option, the broker settings or the environment.
    archive = _choose_archive(options, settings.pop("archive", None), environment)
    if archive is not None:
        open_bucket(archive)  # raises ConfigError if the URL is not a valid archive
        settings["archive"] = archive

    selector = check_selector(options.label_selector or {})
    cpus, memory = _check_reservation(options)
    if not ray.is_initialized():
        (attach or attach_or_start_ray)()

    # ``is_usual`` is true if neither the options nor the environment name a data directory.
    data_dir, default_dir, is_usual = choose_directory(options, environment)
    spec = ClusterSpec(
        name=options.name,
        brokers=options.brokers,
        data_dir=data_dir,
        ephemeral=options.ephemeral,
        config={"log_format": environment.log_format, "log_level": environment.log_level} | settings,
        # A Ray that this process has started has no other machines, so the brokers need only loopback.
        host=_LOOPBACK if started_own_ray() else None,
        brokers_per_node=options.brokers_per_node,
        replace_after_s=options.replace_after,
        is_usual=is_usual,
        new_id=str(uuid.uuid4()) if options.new else "",
        asked_by=uuid.uuid4().hex,
        take_over=options.take_over,
        cut=options.cut,
        moves_archive=options.move_archive is not None,
        # An upgrade expects data, so empty disks must not lead to a new cluster.
        recover_only=options.recover_only or options.upgrade,
        label_selector=selector,
        broker_cpus=cpus,
        broker_memory=memory,
        restores=options.restores,
        upgrade=options.upgrade,
        keeps_previous=options.options_file is None,
        explicit=options.explicit,
    )
    return spec, default_dir


def _check_reservation(options: StartOptions) -> tuple[float, int]:
    """Return the CPUs and the bytes of memory to reserve for each broker."""
    cpus: object = options.broker_cpus
    memory = number_in("bytes", options.broker_memory, "broker_memory")
    if isinstance(cpus, bool) or not isinstance(cpus, int | float) or not (cpus == 0 or 0.001 <= cpus < 1e6):
        raise ConfigError(f"broker_cpus must be 0 or a positive number of CPUs, got {cpus!r}")
    if not isinstance(memory, int | float) or not (memory == 0 or _MEMORY_MIN <= memory < 2**63):
        raise ConfigError(
            f"broker_memory must be 0 or a size of at least 1MiB, such as '2GiB', "
            f"got {options.broker_memory!r}"
        )
    return cpus, int(memory)


def create_metadata_actor(spec: ClusterSpec) -> Actor:
    """Create the cluster's metadata actor, or return the existing one."""
    _remove_actor_of_version_1(spec.name)
    if uv_hook.worker_command() is not None and find_metadata_actor(spec.name) is None:
        uv_hook.check_workers_can_start()

    return MetadataActor.options(**metadata_options(spec.name)).remote(spec)


def _remove_actor_of_version_1(name: str) -> None:
    """Kill a metadata actor of raftlog 1.x that runs no brokers, such as one that is waiting for its nodes.

    Raises:
        IncompatibleVersion: The actor's brokers are running.
    """
    actor = find_metadata_actor(name)
    if actor is None or not runs_version_1(actor):
        return

    if running_brokers(name):
        raise version_1_error(name)
    ray.kill(actor)
    wait_until_name_is_free(name)


def spec_of(actor: Actor) -> ClusterSpec:
    """Return the arguments with which a metadata actor runs its cluster."""
    return _status_of(actor, START_TIMEOUT_S).spec


def _status_of(actor: Actor, timeout: float) -> StartStatus:
    status: StartStatus = call_actor(actor, "status", timeout=timeout)
    return status


def retry_if_actor_dies[T](attempt: Callable[[], T]) -> T:
    """Call ``attempt``, and retry if the metadata actor dies. A concurrent ``raftlog.start`` can kill and
    replace that actor.
    """
    for _ in range(_REPLACED_RETRIES):
        with contextlib.suppress(ActorDiedError):
            return attempt()
        time.sleep(1.0)
    return attempt()


def _run(spec: ClusterSpec, default_dir: str) -> tuple[Bootstrap, ClusterSpec, Origin]:
    """Find or create the metadata actor, and wait until its cluster is running.

    If an actor exists but its cluster is not running, the actor is replaced, so that the start is attempted
    again for this call.

    Returns:
        The connection information, the actor's own start arguments, and its report of how it started the
        cluster.
    """
    actor = create_metadata_actor(spec)
    try:
        return _wait_for_cluster(actor, spec)
    except RaftlogError as error:
        # If the failed attempt is the one that a user has just requested, its error is final. Otherwise the
        # actor is left from an earlier start. Such an actor may only recover existing data, so a new actor,
        # which may also bootstrap a cluster, can succeed where this one has failed.
        attempt = FailedAttempt.of(error)
        if attempt is FailedAttempt.REQUESTED:
            raise

    uv_hook.check_workers_can_start()  # Otherwise the actor would be killed, and could not be replaced.

    if attempt.waits_for_nodes:
        waiting = spec_of(actor)
        # The old metadata actor is waiting for the nodes with the cluster's data. If it was created by a
        # different start call (``asked_by`` identifies the call), pass the wait on to the new actor that
        # replaces it below.
        if waiting.asked_by != spec.asked_by and not waiting.ephemeral:
            # Record that the cluster is waiting for its disks. The waiting actor may have failed before it
            # could write this record itself.
            awaited_clusters.add(waiting)
            spec = _continuing_wait(spec, waiting, default_dir)

    ray.kill(actor)
    wait_until_name_is_free(spec.name)
    return _wait_for_cluster(create_metadata_actor(spec), spec)


def _wait_for_cluster(actor: Actor, spec: ClusterSpec) -> tuple[Bootstrap, ClusterSpec, Origin]:
    """Wait until the metadata actor's cluster is running, and return the connection information, the actor's
    own start arguments, and its report of how it started the cluster.

    If the attempt that a user has just requested fails, kill the actor. That start may have replaced an actor
    that was waiting for the cluster's nodes, in which case ``_resume_wait`` recreates such an actor.
    """
    name = spec.name
    archive = spec.config.get("archive")

    def describe_wait() -> str:
        return _describe_current_wait(actor) or f"Ray to start the brokers of cluster {name!r}"

    try:
        with waiting_for(describe_wait, is_routine=True):
            if spec.take_over and archive is not None and _describe_current_wait(actor):
                # An earlier start may still be watching the archive for signs of its previous cluster.
                # Passing the archive's URL tells the actor to stop waiting and take the archive over.
                call_actor(actor, "bootstrap", archive, timeout=START_TIMEOUT_S)

            # Before a restore, the actor may watch the archive to check that the previous cluster has
            # stopped. That can take nearly as long as the whole timeout, so the time is not counted.
            is_watching = partial(_is_watching_archive, actor)
            bootstrap = call_actor(actor, "bootstrap", timeout=START_TIMEOUT_S, is_timeout_paused=is_watching)
            running = spec_of(actor)
            origin = call_actor(actor, "origin", timeout=START_TIMEOUT_S)
            return bootstrap, running, origin
    except RaftlogError as error:
        if FailedAttempt.of(error) is FailedAttempt.REQUESTED:
            ray.kill(actor)
            _resume_wait(spec)
        if isinstance(error, DataDirLocked):  # for example, two scripts are running at once
            hint = (
                "if another program has just started this cluster, run this program again to join it; "
                "programs always share one cluster if you run `ray start --head` before the first of them; "
                "ephemeral=True (--ephemeral) uses a separate directory, which is deleted when the "
                "cluster stops"
            )
            raise DataDirLocked(error.message, **error.details | {"hint": hint}) from None
        raise
    except GetTimeoutError:
        if uv_hook.worker_command() is not None and has_never_started(actor):
            # A later start without uv would find this actor, and wait for it in vain too.
            ray.kill(actor)
            _resume_wait(spec)
            raise RequestTimeout(
                f"timed out after {START_TIMEOUT_S:g} s: Ray has not started the metadata actor of cluster "
                f"{name!r} with `uv run`",
                hint=uv_hook.HINT,
            ) from None

        activity = _describe_current_wait(actor)
        what = f"is waiting for {activity}, and" if activity else "was not placed on the head node, or"
        raise RequestTimeout(
            f"timed out after {START_TIMEOUT_S:g} s: the metadata actor {what} has not started cluster "
            f"{name!r} yet. The actor is still trying: start the cluster again to keep waiting, or shut "
            "it down"
        ) from None


def _resume_wait(failed: ClusterSpec) -> None:
    """Go back to waiting for the cluster's nodes. Call this if a user's start interrupted that wait and then
    failed.
    """
    awaited = awaited_clusters.find(failed.name)
    if awaited is None:
        return
    # ``asked_by`` identifies a start call. If the wait was registered by the very call that has failed, there
    # is no earlier wait to go back to, so just remove the registration.
    if awaited.asked_by == failed.asked_by:
        awaited_clusters.remove(failed.name)
        return
    wait_until_name_is_free(failed.name)
    # The new metadata actor dies if a concurrent start call replaces it. Ignore that, because the other call
    # is then responsible: it either starts the cluster or goes back to waiting for the nodes.
    with contextlib.suppress(ActorDiedError):
        spec_of(create_metadata_actor(awaited))


def _continuing_wait(spec: ClusterSpec, waiting: ClusterSpec, default_dir: str) -> ClusterSpec:
    """Return the arguments to use when a user starts a cluster that is already waiting for its nodes.

    The nodes with the data may still join. The start is therefore limited to recovering the existing data,
    unless the user has asked for an empty or a restored cluster. If the user has given no options, the
    options of the waiting metadata actor are used.
    """
    if spec.ephemeral:
        return spec

    recover_only = spec.recover_only or not spec.accepts_lost_disks
    differing = spec.differing_settings(waiting, default_dir)
    # The user has named another directory, so nothing of the waiting actor's arguments applies.
    if "data_dir" in differing:
        return msgspec.structs.replace(spec, recover_only=recover_only)

    has_own_options = bool(differing or spec.lasting_options() or spec.moves_archive)
    # Whichever options are used, the directory is the awaited one, and the flags that apply to a single start
    # come from the user's call.
    return msgspec.structs.replace(
        spec if has_own_options else waiting,
        data_dir=waiting.data_dir,
        is_usual=waiting.is_usual,
        is_automatic=False,
        recover_only=recover_only,
        new_id=spec.new_id,
        take_over=spec.take_over,
        cut=spec.cut,
        restores=spec.restores,
        upgrade=spec.upgrade,
        asked_by=spec.asked_by,
    )


def _check_may_use_ephemeral_cluster(spec: ClusterSpec) -> None:
    """Handle a ``raftlog.start`` call for a durable cluster that finds an ephemeral one running under its
    name.

    Raise AlreadyRunning if the call names a data directory or an archive. Otherwise only log a warning.
    """
    what = f"cluster {spec.name!r} is already running and is ephemeral, so its data is deleted when it stops"
    if not spec.is_usual or spec.config.get("archive"):
        raise AlreadyRunning(
            f"{what}; to start a durable cluster, shut that one down first or choose another name"
        )
    logger.warning("%s; give a durable cluster another name", what)


def warn_of_job_environment(name: str) -> None:
    """Warn that the brokers inherit this Ray job's environment variables, and keep them after the job
    ends.
    """
    inherited = ray.get_runtime_context().runtime_env.get("env_vars") or {}
    if variables := sorted(variable for variable in inherited if not variable.startswith("RAY_")):
        logger.warning(
            "the brokers of cluster %r keep this job's environment variables (%s) until the cluster is shut "
            "down, and these override the nodes' own; start the cluster outside the job to avoid that",
            name,
            ", ".join(variables),
        )


def _describe_current_wait(actor: Actor) -> str:
    """Return a description of what delays the cluster's start, for progress messages.

    The result is "" if the metadata actor reports nothing. It does not report waits for Ray itself.
    """
    try:
        return _status_of(actor, _CALL_TIMEOUT_S).waits_for
    except RayError, NotRunning:
        return ""


def _is_watching_archive(actor: Actor) -> bool:
    try:
        return _status_of(actor, _CALL_TIMEOUT_S).is_watching_archive
    except RayError, NotRunning:
        return False


def _choose_archive(options: StartOptions, configured: str | None, environment: Environment) -> str | None:
    """Return the URL of the archive to start the cluster with, or None if the options and the environment
    select none.
    """
    requested = options.move_archive or options.archive or configured
    if options.move_archive == "":
        raise ConfigError(f"move_archive must be a URL or {NO_ARCHIVE!r}, got ''")
    if options.ephemeral and requested is not None:
        raise ConfigError(
            "an ephemeral cluster cannot have an archive, because its data is deleted when it stops"
        )
    if options.ephemeral or options.move_archive == NO_ARCHIVE:
        return None
    return requested or environment.archive


def start_report_of(name: str) -> Origin | None:
    """Return how a cluster was started, or None if this process has not called ``start`` for it."""
    return _origins.get(name)


def _log_origin(name: str, origin: Origin) -> None:
    """Remember and log how the cluster was started. The message uses Ray's logger, so that silencing Ray
    silences it too.
    """
    _origins[name] = origin
    logging.getLogger("ray.raftlog").info("raftlog cluster %r: %s", name, origin)
    for warning in origin.warnings:
        logger.warning("cluster %r: %s", name, warning)


def stop(name: str = "default", force: bool = False, ignore: tuple[str, ...] = ()) -> None:
    """Stop a cluster's brokers and its metadata actor. The data is kept, unless the cluster is ephemeral.

    Args:
        name: The name of the cluster.
        force: Stop even if clients are connected.
        ignore: The ids of clients whose connections do not prevent the stop.

    Raises:
        NotRunning: No cluster with this name is running.
        ClusterInUse: Clients are producing or consuming.
    """
    attach_ray()
    actor = metadata_actor(name)
    with waiting_for(f"the brokers of cluster {name!r} to stop"):
        if not _is_stuck_before_start(actor, name):
            call_actor(actor, "stop", force, ignore, timeout=_STOP_TIMEOUT_S)
        ray.kill(actor)
        wait_until_name_is_free(name)


def _is_stuck_before_start(actor: Actor, name: str) -> bool:
    """Return whether Ray has never started the metadata actor, even after a wait, and no broker runs."""
    if not has_never_started(actor):
        return False
    with contextlib.suppress(GetTimeoutError):
        _status_of(actor, _FIRST_RESPONSE_TIMEOUT_S)

    # Brokers run without an actor while a restart replaces it. Only the new actor can stop them.
    return has_never_started(actor) and not running_brokers(name)


def start_options_of(name: str) -> StartOptions:
    """Return the options with which a running cluster was started, so that it can be restarted in the same
    way.

    Raises:
        NotRunning: No cluster with this name is running.
    """
    attach_ray()
    spec = spec_of(metadata_actor(name))
    return StartOptions(
        name=name,
        brokers=spec.brokers,
        data_dir=spec.data_dir,
        brokers_per_node=spec.brokers_per_node,
        replace_after=spec.replace_after_s,
        config=spec.config,
        label_selector=spec.label_selector,
        broker_cpus=spec.broker_cpus,
        broker_memory=spec.broker_memory,
    )


def restore_options_of(name: str) -> StartOptions | None:
    """Return the cluster's start options if it is being started from a restore point, and None otherwise.

    Raises:
        NotRunning: No cluster with this name is running or starting.
    """
    spec = spec_of(metadata_actor(name))
    return msgspec.structs.replace(start_options_of(name), cut=spec.cut) if spec.replaces_disks else None


def check_stopped(name: str) -> None:
    """Attach to Ray as :func:`start` does, and raise AlreadyRunning if the cluster serves clients."""
    if not ray.is_initialized():
        attach_or_start_ray()
    try:
        call_actor(metadata_actor(name), "bootstrap", timeout=_CALL_TIMEOUT_S)
    except RaftlogError, GetTimeoutError, ActorDiedError:
        return
    raise AlreadyRunning(f"cannot restore cluster {name!r} while it is running", hint="shut it down first")


def data_dir_of(name: str) -> str | None:
    """Return the data directory of a running cluster, or None if it is ephemeral or has not started.

    Raises:
        NotRunning: No cluster with this name is running.
    """
    actor = metadata_actor(name)
    if _is_stuck_before_start(actor, name):
        return None
    spec = spec_of(actor)
    return None if spec.ephemeral else spec.data_dir


def plan(name: str, begin: bool) -> list[PlannedMove]:
    """Return the replica and leader moves that the cluster's controller plans to make.

    Args:
        name: The name of the cluster.
        begin: Wake the controller, so that it starts the moves immediately.

    Raises:
        NotRunning: No cluster with this name is running.
    """
    attach_ray()
    with waiting_for(f"the controller of cluster {name!r}"):
        moves: list[PlannedMove] = call_actor(metadata_actor(name), "plan", begin, timeout=START_TIMEOUT_S)
    return moves


def wait_until_name_is_free(name: str) -> None:
    """Wait until the name of the metadata actor can be used again."""
    deadline = time.monotonic() + _CALL_TIMEOUT_S
    while time.monotonic() < deadline:
        try:
            ray.get_actor(metadata_name(name), namespace=NAMESPACE)
        except ValueError, RayError:
            return
        time.sleep(_POLL_S)
    logger.warning("the killed metadata actor of cluster %r is still registered with Ray", name)

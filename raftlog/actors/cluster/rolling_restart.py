"""Implements ``raftlog restart``, which restarts the brokers one at a time and applies changed options.

Ray restarts an actor with its original arguments. New options therefore last only if the metadata actor is
replaced by one that has them. That happens first. Each broker is then stopped, and the controller starts it
again like any broker that has ended. If the command is interrupted, the cluster keeps running with old and
new brokers side by side, and running the command again finishes the change.
"""

import contextlib
import time
import uuid
from collections.abc import Callable, Iterator
from typing import Final

import msgspec
import ray
from ray.exceptions import RayError

from raftlog.actors.broker import BrokerInfo
from raftlog.actors.brokers.broker_processes import CALL_TIMEOUT_S
from raftlog.actors.brokers.start_error import StartError
from raftlog.actors.cluster import discovery, launch
from raftlog.actors.cluster_spec import ClusterSpec
from raftlog.actors.nodes.data_dirs import resolve_data_dir
from raftlog.actors.nodes.label_selectors import excluded_node_ids
from raftlog.actors.nodes.node_settings import differing_settings, why_overridden
from raftlog.actors.nodes.start_records import dropped_options_warning
from raftlog.actors.options import Actor, restart_lock_options
from raftlog.actors.ray_connection import last_line
from raftlog.actors.uv_hook import check_workers_can_start
from raftlog.actors.waiting import waiting_for
from raftlog.api.log import Log
from raftlog.client.admin.descriptions import ClusterDescription
from raftlog.client.admin.health import look_at
from raftlog.client.admin.readiness import why_not_ready
from raftlog.client.cluster.start_options import StartOptions
from raftlog.errors import Busy, ConfigError, NotRunning, RaftlogError, RequestTimeout
from raftlog.util.commands import shell_command
from raftlog.util.visible import redact_address

_POLL_S: Final = 0.5
_DESCRIBE_TIMEOUT_S: Final = 10.0


class _RestartLock:
    """An actor whose name keeps two restarts from running at once. It ends with the process that holds it."""


@contextlib.contextmanager
def _only_restart(cluster: str) -> Iterator[None]:
    check_workers_can_start()
    try:
        lock: Actor = ray.remote(_RestartLock).options(**restart_lock_options(cluster)).remote()
    except ValueError:
        raise Busy(
            f"another restart of cluster {cluster!r} is in progress", hint="wait until it has finished"
        ) from None
    try:
        yield
    finally:
        ray.kill(lock)


def restarted_spec(running: ClusterSpec, requested: ClusterSpec, archive_in_use: str) -> ClusterSpec:
    """Return the arguments for the metadata actor that takes over a running cluster with new options.

    Args:
        running: The arguments of the current metadata actor.
        requested: The new options.
        archive_in_use: The URL of the cluster's folder in its archive, or "" if it has no archive.

    Raises:
        ConfigError: An option has changed that only a start of the whole cluster can change.
    """
    # If the user has named no directory, the cluster keeps its own.
    has_named_dir = not requested.is_usual
    has_moved = resolve_data_dir(requested.data_dir) != resolve_data_dir(running.data_dir)
    if has_named_dir and has_moved:
        raise ConfigError(
            f"a restart cannot change data_dir from {running.data_dir} to {requested.data_dir}",
            hint="shut the cluster down, move its data, and start it again",
        )

    config = dict(requested.config)
    old_archive = running.config.get("archive")
    new_archive = config.pop("archive", None)
    # The new archive is no change if the old options named it too, or if the cluster already uses it.
    if (
        new_archive not in (None, old_archive)
        and archive_in_use != f"{str(new_archive).rstrip('/')}/{running.name}"
    ):
        raise ConfigError(
            "a restart cannot add or change the archive",
            hint=f"run {shell_command('raftlog shutdown', cluster=running.name)}, and then "
            f"{shell_command('raftlog start', cluster=running.name)} with --archive or --move-archive",
        )
    if new_archive or old_archive:
        config["archive"] = new_archive or old_archive

    return msgspec.structs.replace(
        requested,
        data_dir=running.data_dir,
        is_usual=False,
        ephemeral=running.ephemeral,
        host=running.host,
        config=config,
        # The new actor must never bootstrap a cluster, and must start brokers with its own settings instead
        # of adopting those of the running brokers.
        recover_only=True,
        overrides_brokers=True,
        keeps_previous=False,  # ``requested`` has all options.
    )


class RollingRestart:
    """Restarts the brokers of a running cluster.

    Args:
        log: A connection to the cluster.
        timeout_s: How long to wait, before and after each broker, for all replicas to be in sync.
        report: Receives a line of progress for the user.
        uninterrupted: Returns a context manager that keeps Ctrl-C from interrupting its block.
    """

    def __init__(
        self,
        log: Log,
        timeout_s: float,
        report: Callable[[str], None],
        uninterrupted: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext,
    ) -> None:
        self._uninterrupted = uninterrupted
        self._log = log
        self._name = log.name
        self._timeout_s = timeout_s
        self._report = report

    def run(self, options: StartOptions, *, if_changed: bool) -> list[int]:
        """Apply the options, and return the ids of the brokers that were restarted.

        Args:
            options: All options that the cluster should have from now on.
            if_changed: Leave the brokers running that already have these options.

        Raises:
            Busy: Another restart is in progress.
            ConfigError: The options cannot be applied, or a broker does not start with them.
            RequestTimeout: A replica was not in sync in time, so no further broker was stopped.
        """
        with _only_restart(self._name):
            previous = launch.spec_of(discovery.metadata_actor(self._name))
            described, _ = look_at(self._log, _DESCRIBE_TIMEOUT_S)
            # A broker reports "" if it knows of no archive, so ``max`` picks the URL if any broker has one.
            archive = max(broker.archive for broker in described.brokers)

            requested, _ = launch.cluster_spec(options)
            spec = restarted_spec(previous, requested, archive)
            # A restart cannot turn the archive off, so the cluster would not match an options file that omits
            # it. That is an error with ``if_changed``, whose callers take success to mean that the two match.
            if archive and options.options_file is not None and "archive" not in requested.config:
                self._report_removed_archive(archive, is_error=if_changed)
            self._check_nodes_match(spec, described)

            has_changed = spec.all_settings() != previous.all_settings()
            brokers = self._brokers_to_restart(described, spec, if_changed=if_changed)
            if not (brokers or has_changed):
                return []

            if brokers:
                self._wait_until_in_sync()
            warning = dropped_options_warning(previous.lasting_options(), spec.given_options(), spec.name)
            if warning:
                self._report(f"warning: {warning}")
            self._replace_metadata_actor(spec)

            # The leader of the metadata goes last, so that the leadership changes only once.
            leader = None if described.metadata is None else described.metadata.leader
            brokers.sort(key=lambda broker_id: (broker_id == leader, broker_id))
            self._restart_in_turn(brokers, spec, previous)
            return brokers

    def _restart_in_turn(self, brokers: list[int], spec: ClusterSpec, previous: ClusterSpec) -> None:
        """Restart each broker with ``spec``, and wait until all replicas are in sync before the next.

        If a broker fails, restore the ``previous`` options and raise ConfigError.
        """
        for restarted_count, broker_id in enumerate(brokers):
            if error := self._restart_broker(broker_id):
                self._restore_options_and_raise(previous, broker_id, error, brokers[:restarted_count])
            # The broker has started, but something on its node may have overridden the new settings.
            if missing := self._missing_settings(broker_id, spec):
                self._restore_options_and_raise(
                    previous, broker_id, why_overridden(missing), brokers[:restarted_count]
                )
            self._wait_until_in_sync()
            self._report(f"broker {broker_id} has restarted and is ready")

    def _brokers_to_restart(
        self, described: ClusterDescription, spec: ClusterSpec, *, if_changed: bool
    ) -> list[int]:
        broker_ids = []
        for broker in described.brokers:
            if broker.state == "lost" and not broker.replicas:
                continue
            # If the broker's settings are unknown (None), it is restarted.
            if if_changed and self._missing_settings(broker.id, spec) == []:
                continue
            broker_ids.append(broker.id)
        return broker_ids

    def _report_removed_archive(self, archive: str, *, is_error: bool) -> None:
        """Warn that the options file no longer names the cluster's archive. A restart cannot turn the archive
        off.

        Raises:
            ConfigError: Raised instead of the warning if ``is_error`` is set. Tools that pass
                ``--if-changed`` assume that the cluster matches the file if the command succeeds.
        """
        error = ConfigError(
            f"the options name no archive, but the cluster still depends on {redact_address(archive)}",
            hint="name the archive in the options again, or first turn it off as "
            "docs/operate/archive.md describes",
        )
        if is_error:
            raise error
        self._report(f"warning: {error}")

    def _check_nodes_match(self, spec: ClusterSpec, described: ClusterDescription) -> None:
        excluded = excluded_node_ids(spec.label_selector)
        for broker in described.brokers:
            if broker.node_id in excluded and broker.replicas:
                raise ConfigError(
                    f"broker {broker.id} holds replicas on a node that does not match the label selector",
                    hint="move them away first with "
                    f"{shell_command('raftlog drain', str(broker.id), cluster=self._name)}",
                )

    def _missing_settings(self, broker_id: int, spec: ClusterSpec) -> list[str] | None:
        """Return the names of the settings in which a broker differs from ``spec``.

        Return None if the broker is down. Its settings are then unknown, because it may just be starting with
        the previous ones.
        """
        try:
            actor = discovery.broker_actor(self._name, broker_id)
            config = discovery.call_actor(actor, "launch", timeout=CALL_TIMEOUT_S).config
        except NotRunning, RayError:
            return None
        return differing_settings(spec.config, config)

    def _replace_metadata_actor(self, spec: ClusterSpec, failing_broker: int | None = None) -> None:
        """Kill the metadata actor, create one with ``spec``, and wait until it has found the running brokers.

        ``failing_broker`` is a broker that cannot start with the previous actor's options. Its actor is
        killed too, so that it is recreated with ``spec``.
        """
        # If this process ended before the new actor exists, nothing would supervise the brokers, and programs
        # could no longer find the cluster.
        with self._uninterrupted():
            ray.kill(discovery.metadata_actor(self._name))
            launch.wait_until_name_is_free(self._name)
            if failing_broker is not None:  # Its latest actor has the options with which it cannot start.
                with contextlib.suppress(NotRunning):
                    ray.kill(discovery.broker_actor(self._name, failing_broker))
            actor = launch.create_metadata_actor(spec)
            with waiting_for("Ray to start the new metadata actor"):
                asked_by = launch.spec_of(actor).asked_by

        with waiting_for("the new metadata actor to find the brokers"):
            origin = discovery.call_actor(actor, "origin", timeout=launch.START_TIMEOUT_S)

        # ``asked_by`` identifies the call that created the actor. If it differs, another program has created
        # a metadata actor while the name was free, and Ray has returned that one.
        if asked_by != spec.asked_by:
            raise Busy(
                f"another program has started cluster {self._name!r} during the restart",
                hint="run the restart again",
            )

        launch.warn_of_job_environment(self._name)
        for warning in origin.warnings:
            self._report(f"warning: {warning}")

    def _restart_broker(self, broker_id: int) -> str:
        """Stop a broker, and wait until the controller has started it again.

        Returns:
            The reason why the broker does not start, or "" if it is running.
        """
        before = self._process_of(broker_id)
        self._report(f"restarting broker {broker_id}")
        with contextlib.suppress(NotRunning):  # The broker has just ended by itself.
            _stop(discovery.broker_actor(self._name, broker_id))
        return self._wait_for_new_process(broker_id, before)

    def _process_of(self, broker_id: int) -> BrokerInfo | StartError:
        """Return where a broker is running, or why it is not."""
        brokers = discovery.call_actor(
            discovery.metadata_actor(self._name), "brokers", timeout=launch.START_TIMEOUT_S
        )
        process: BrokerInfo | StartError = brokers.get(broker_id, StartError("starting"))
        return process

    def _wait_for_new_process(self, broker_id: int, old_process: BrokerInfo | StartError | None) -> str:
        """Wait until the broker runs in a process other than ``old_process``, and return "". If the broker
        fails to start twice in a row, return the error instead.

        ``old_process`` and the polled values describe a running process, or say why there is none.
        """
        deadline = time.monotonic() + self._timeout_s
        with waiting_for(f"broker {broker_id} to start"):
            while True:
                process = self._process_of(broker_id)
                if isinstance(process, StartError):
                    # A first attempt can fail merely because the old process still holds the broker's folder.
                    if process.is_repeated:
                        return process.message
                elif process != old_process:
                    return ""

                if time.monotonic() >= deadline:
                    raise RequestTimeout(
                        f"broker {broker_id} has not started within {self._timeout_s:g} s, so no further "
                        "broker was restarted",
                        hint=f"check {shell_command('raftlog status', cluster=self._name)}, and then run "
                        "the restart again",
                    )
                time.sleep(_POLL_S)

    def _restore_options_and_raise(
        self, previous: ClusterSpec, broker_id: int, error: str, restarted: list[int]
    ) -> None:
        """Go back to the previous options, because a broker does not start with the new ones, and raise
        ConfigError.

        Only the failing broker is started again. The brokers in ``restarted`` keep running with the new
        options.
        """
        self._report(f"broker {broker_id} does not start, so the previous options are restored")
        restored = msgspec.structs.replace(
            previous.without_one_time_options(),
            recover_only=True,
            overrides_brokers=True,
            keeps_previous=False,
            asked_by=uuid.uuid4().hex,
        )
        self._replace_metadata_actor(restored, failing_broker=broker_id)

        # The broker has no previous process to compare with, so any running process counts as new.
        still_fails = self._wait_for_new_process(broker_id, None)
        outcome = "It does not start with the previous ones either" if still_fails else "It is running again"
        others = f"; brokers {', '.join(map(str, restarted))} have the new options" if restarted else ""
        raise ConfigError(
            f"broker {broker_id} did not start with the new options: {last_line(error)}. {outcome}",
            hint=f"correct the cause and run the restart again{others}",
        )

    def _wait_until_in_sync(self) -> None:
        """Wait until any one broker can be stopped without making a replicated partition unavailable."""
        deadline = time.monotonic() + self._timeout_s
        reason = ""
        with waiting_for(lambda: f"all replicas to be in sync ({reason})"):
            while reason := self._why_not_in_sync():
                if time.monotonic() >= deadline:
                    raise RequestTimeout(
                        f"no further broker was restarted, because {reason} after {self._timeout_s:g} s",
                        hint=f"check {shell_command('raftlog health', cluster=self._name)}, and then run "
                        "the restart again",
                    )
                time.sleep(_POLL_S)

    def _why_not_in_sync(self) -> str:
        try:
            return why_not_ready(*look_at(self._log, _DESCRIBE_TIMEOUT_S), is_here=lambda _: True)
        except RaftlogError as error:  # The only broker of a cluster may just have moved to another port.
            return error.message


def _stop(broker: Actor) -> None:
    """Close a broker cleanly and end its process. A broker that does not close recovers as after a crash."""
    with contextlib.suppress(RayError):
        discovery.call_actor(broker, "stop", timeout=CALL_TIMEOUT_S)
    ray.kill(broker)

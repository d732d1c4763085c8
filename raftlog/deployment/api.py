"""Implements ``raftlog.deploy`` and ``raftlog.deployments``, on which the commands build too."""

from __future__ import annotations

import codecs
import logging
import math
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from raftlog.config.environment import Environment
from raftlog.deployment.declaration import PREPARE_TIMEOUT_S, Package, Program, check_name, check_program
from raftlog.deployment.outcomes import DeployOutcome, outcome_of
from raftlog.deployment.packages import check_package
from raftlog.deployment.status import DeploymentStatus, DeployTicket, JobStatus
from raftlog.errors import ConfigError, DeploymentsUnavailable, RaftlogError
from raftlog.util.commands import shell_command
from raftlog.util.extras import importing
from raftlog.util.units import Size, Span, number_in, seconds_of
from raftlog.util.visible import redact_address

if TYPE_CHECKING:
    from raftlog.deployment.on_ray.supervisor_client import SupervisorClient

log = logging.getLogger("raftlog.client")

LOG_LINES: Final = 1000
"""How many lines of a program's output are shown by default."""
OUTAGE_S: Final = 120.0
"""How long a deploy keeps waiting for its outcome while the supervisor cannot report it."""
_POLL_S: Final = 0.25
_FOLLOW_POLL_S: Final = 0.5
_SECRET_NAME: Final = re.compile("PASSWORD|SECRET|TOKEN", re.IGNORECASE)


def client_of(cluster: str | None) -> SupervisorClient:
    """Return a client for the supervisor of this cluster, or of the default one."""
    environment = Environment.read()
    if environment.servers:  # the user means that cluster, and not one on the local Ray
        raise ConfigError(
            f"RAFTLOG_SERVERS names a cluster at {redact_address(environment.servers)}, but deployments can "
            "be managed only from inside the Ray cluster"
        )
    from raftlog.deployment.on_ray.supervisor_client import SupervisorClient

    return SupervisorClient(cluster or environment.cluster)


def program_of(
    command: Sequence[str],
    replicas: int,
    num_cpus: float,
    num_gpus: float,
    memory: Size,
    resources: Mapping[str, float] | None,
) -> Program:
    """Validate the arguments of :func:`raftlog.deploy` that describe the program."""
    if isinstance(command, str | bytes) or not isinstance(command, Sequence):
        raise ConfigError(f"command must be a list of strings, such as ['python', 'a.py'], got {command!r}")
    if not isinstance(resources, Mapping | None):
        raise ConfigError(f"resources must map names to amounts, got {resources!r}")

    memory_bytes = number_in("bytes", memory, "memory")
    program = Program(
        command=tuple(command),
        replicas=replicas,
        num_cpus=num_cpus,
        num_gpus=num_gpus,
        memory=memory_bytes,
        resources=dict(resources or {}),
    )
    check_program(program)
    return program


def build_package(working_dir: str | Path | None, runtime_env: Mapping[str, Any] | None) -> Package:
    """Pack a folder and a runtime environment, and check them against the limits."""
    with importing("deploy", "deployments"):
        from raftlog.deployment.folders import zip_folder
        from raftlog.deployment.on_ray.runtime_envs import resolve_runtime_env

    environment = resolve_runtime_env({} if runtime_env is None else runtime_env)

    for name in filter(_SECRET_NAME.search, environment.variables):
        log.warning(
            "the variable %r looks like a secret, and Ray shows env_vars in its job table: let the program "
            "read secrets from its node's environment or from a mounted file",
            name,
        )

    files = None if working_dir is None else zip_folder(Path(working_dir), environment.excludes)
    package = Package(environment.encoded, files)
    check_package(package)
    return package


def _timeout_s(timeout: Span) -> float:
    seconds = seconds_of(timeout, "timeout")
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not 0 < seconds < math.inf:
        raise ConfigError(f"timeout must be a positive number of seconds, got {timeout!r}")
    return float(seconds)


class Deployment:
    """A program that raftlog keeps running. :func:`raftlog.deploy` and :func:`raftlog.deployments` return it.

    Every method raises UnknownDeployment if the deployment has been deleted, and DeploymentsUnavailable if
    the supervisor cannot reach the brokers or Ray's dashboard.
    """

    def __init__(self, name: str, client: SupervisorClient) -> None:
        check_name(name)
        self._name = name
        self._client = client

    def __repr__(self) -> str:
        return f"Deployment({self._name!r})"

    @property
    def name(self) -> str:
        """The deployment's name."""
        return self._name

    def describe(self) -> DeploymentStatus:
        """Return the deployment's state, its last five versions, its Ray jobs, and its loops' counters."""
        return self._client.status(self._name)

    def pause(self) -> None:
        """Stop the program, and wait until it has stopped. A pause survives restarts of the cluster."""
        self._client.pause(self._name)

    def resume(self) -> None:
        """Start a deployment that is paused, held or failed. This does not wait until it is running."""
        self._client.resume(self._name)

    def delete(self) -> None:
        """Stop the program and delete its code. Topics, offsets and state stay."""
        self._client.delete(self._name)

    def rollback(
        self,
        to: int | None = None,
        *,
        timeout: Span = PREPARE_TIMEOUT_S,
        stop_first: bool = False,
        replace: bool = False,
    ) -> int:
        """Deploy a stored version again, and return its number.

        Outputs, offsets and state are not rolled back.

        Args:
            to: the version. The default is the one that ran before the current version, or before a deploy
                that is in progress.
            timeout, stop_first, replace: as in :func:`raftlog.deploy`.

        Raises:
            DeployFailed, DeployInProgress: as in :func:`raftlog.deploy`.
            ConfigError: no such version is stored.
        """
        ticket = self._submit_rollback(to, timeout, stop_first, replace)
        self._wait_for(ticket, stop_first).check()
        return ticket.version

    def logs(
        self, *, lines: int = LOG_LINES, follow: bool = False, previous: bool = False, replica: int = 0
    ) -> Iterator[str]:
        """Return the end of the program's output, in pieces of up to a megabyte.

        Args:
            lines: how many of the last lines to return. The rest of the output is not read.
            follow: also yield later output, until this run of the program ends.
            previous: read the run that has ended most recently, such as one that crashed or failed to deploy.
            replica: the number of the replica, from 0.

        Raises:
            RaftlogError: there is no such run, or its output was lost together with its node.
        """
        if type(lines) is not int or lines < 0:
            raise ConfigError(f"lines must be an integer that is not negative, got {lines!r}")
        job = choose_job(self.describe(), replica, previous=previous)
        return codecs.iterdecode(self._read_output(job, lines, follow), "utf-8", "backslashreplace")

    def _read_output(self, job: JobStatus, lines: int, follow: bool) -> Iterator[bytes]:
        from raftlog.deployment.on_ray.job_output import JobOutput

        assert job.node_id is not None, "choose_job returns only jobs that have a node"
        output = JobOutput(job.job_id, job.node_id, lines)
        while True:
            # The state is looked up first, so that the last read includes the job's last lines.
            if follow:
                follow = any(
                    other.job_id == job.job_id and not _has_ended(other) for other in self.describe().jobs
                )
            yield from output.read()
            if not follow:
                return
            time.sleep(_FOLLOW_POLL_S)

    def _submit(
        self,
        program: Program,
        working_dir: str | Path | None,
        runtime_env: Mapping[str, Any] | None,
        timeout: Span,
        stop_first: bool,
        replace: bool,
        replace_groups: bool,
    ) -> DeployTicket:
        timeout_s = _timeout_s(timeout)
        package = build_package(working_dir, runtime_env)
        self._client.check_deploy(self._name, program, replace=replace)
        return self._client.deploy(
            self._name,
            program,
            package,
            timeout_s=timeout_s,
            stop_first=stop_first,
            replace=replace,
            replace_groups=replace_groups,
        )

    def _submit_rollback(
        self, to: int | None, timeout: Span, stop_first: bool, replace: bool
    ) -> DeployTicket:
        if to is not None and type(to) is not int:
            raise ConfigError(f"to must be the number of a version, got {to!r}")
        return self._client.rollback(
            self._name, to, timeout_s=_timeout_s(timeout), stop_first=stop_first, replace=replace
        )

    def _wait_for(
        self, ticket: DeployTicket, stop_first: bool, show_progress: Callable[[str], None] = lambda _: None
    ) -> DeployOutcome:
        """Poll the supervisor until the deploy or rollback has ended, and return its outcome.

        ``ticket`` is the supervisor's response to the request. An outage of the supervisor is tolerated for
        ``OUTAGE_S`` seconds, because the deploy continues afterwards.
        """
        # The supervisor tries to take a restore point before a deploy. The warning says why that has failed.
        if ticket.point and (warning := ticket.point.warning):
            log.warning("%s: %s", self._name, warning)

        responded_at = time.monotonic()
        while True:
            try:
                status = self.describe()
            except DeploymentsUnavailable as error:
                if time.monotonic() - responded_at > OUTAGE_S:
                    raise DeploymentsUnavailable(
                        f"the outcome of the deploy is unknown: {error.message}",
                        hint="the deploy continues when the outage ends; check "
                        f"{shell_command('raftlog deployments list', cluster=self._client.cluster)}",
                        indeterminate=True,
                    ) from error
                show_progress(error.message)
            else:
                responded_at = time.monotonic()
                if (outcome := outcome_of(status, ticket, stop_first, self._client.cluster)) is not None:
                    return outcome
                show_progress(status.detail)
            time.sleep(_POLL_S)


def _has_ended(job: JobStatus) -> bool:
    return job.state not in ("pending", "running")


def choose_job(status: DeploymentStatus, replica: int, *, previous: bool) -> JobStatus:
    """Return a replica's current job, or the one that has ended most recently.

    The current job is the newest one that has not ended, or else the one that has ended last.

    Raises:
        RaftlogError: There is no such job, or it never got as far as running the command.
    """
    jobs = [job for job in status.jobs if job.replica == replica]
    active = [job for job in jobs if not _has_ended(job)]
    ended = sorted(filter(_has_ended, jobs), key=lambda job: (job.ended_ms or 0, job.attempt), reverse=True)

    candidates = ended if previous else [*active, *ended]
    subject = f"replica {replica} of deployment {status.name!r}"
    if not candidates:
        raise RaftlogError(f"Ray knows no {'earlier ' if previous else ''}run of {subject}")

    job = candidates[0]
    # Ray records a job's node only once it starts the command.
    if job.node_id is None:
        raise _no_output_error(status, job, subject)
    return job


def _no_output_error(status: DeploymentStatus, job: JobStatus, subject: str) -> RaftlogError:
    reason = _why_not_started(status, job)
    return RaftlogError(
        f"version {job.version} of {subject} has no output, because its command has not been started"
        + (f": {reason}" if reason else "")
    )


def _why_not_started(status: DeploymentStatus, job: JobStatus) -> str:
    """Return the error of a job that never ran its command, or else what the deployment is waiting for."""
    failure = status.last_failure
    return failure.error if failure is not None and failure.job_id == job.job_id else status.detail

"""Runs the programs of deployments through Ray's Jobs API, which is part of Ray's dashboard.

Ray's own client does the HTTP requests, and adds the token if Ray requires authentication.

Only the dashboard of this process's own Ray cluster is used, regardless of RAY_API_SERVER_ADDRESS,
RAY_ADDRESS and proxies. Every ``LIVENESS_INTERVAL_S``, the jobs that Ray lists as running are checked to
still exist.
"""

import asyncio
import json
import logging
import re
import tempfile
import threading
import time
import zipfile
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final, NamedTuple, TypeVar

import ray

from raftlog.actors.ray_internals import ray_private
from raftlog.client.work.protocol import VARIABLE, JobIdentity
from raftlog.deployment.declaration import Package, Program
from raftlog.deployment.observed import HEAD_RESTARTED, NOT_STARTED, Job
from raftlog.deployment.on_ray.job_memory import MemoryGuard
from raftlog.deployment.on_ray.job_output import remove_output, rotate_output
from raftlog.deployment.on_ray.job_settings import entrypoint_of, runtime_env_of
from raftlog.deployment.on_ray.own_dashboard import forget_other_clusters
from raftlog.errors import ConfigError, DeploymentsUnavailable, RaftlogError

T = TypeVar("T")

logger = logging.getLogger("raftlog.actors")

ROTATION_INTERVAL_S: Final = 10.0
LIVENESS_INTERVAL_S: Final = 5.0
"""How often to check that the actor of each running Ray job is still alive."""

_CLUSTER_KEY: Final = "raftlog_cluster"
_NODES_KEY: Final = "raftlog_nodes"
"""The entry of a job's metadata that lists the nodes on which it could start when it was submitted."""
_HEAD_KEY: Final = "raftlog_head"
"""The key in a job's metadata that stores the id of the head node that accepted the job. The head node gets a
new id when it restarts.
"""
_JOB_ID: Final = re.compile(r"raftlog-(.+)-([0-9a-f]+)-v(\d+)-r(\d+)-a(\d+)")
_NODE_ID_CHARS: Final = 12
_HEAD_RESOURCE: Final = "node:__internal_head__"
_HTTP_TIMEOUT_S: Final = 60.0
_ACTOR_TIMEOUT_S: Final = 5.0
_START_TIMED_OUT: Final = "Job supervisor actor failed to start within"
"""The beginning of Ray's message for a job that was pending for too long."""
_LOST: Final = "its node or Ray's process for the job has died"
_THREADS: Final = 8
_EXCEPTION_LINE: Final = re.compile(r"(?:[\w.]+\.)?([A-Z]\w*(?:Error|Exception)\b.*)")
_EXIT_CODE: Final = re.compile(r"Job entrypoint command failed with exit code (-?\d+)")


class _UnrecordedEnd(NamedTuple):
    """The end of a job that Ray has not noticed."""

    error: str
    was_dropped: bool = False


class RayJobs:
    """The Ray jobs of one cluster's deployments. See :class:`raftlog.deployment.reconciler.Jobs`.

    Args:
        cluster: The name of the raftlog cluster. Several clusters can share one Ray cluster.
    """

    def __init__(self, cluster: str) -> None:
        self._cluster = cluster
        self._client: Any = None
        self._threads = ThreadPoolExecutor(_THREADS, "raftlog-jobs")
        # Listing has its own thread, so that slow submissions cannot delay it.
        self._listing_thread = ThreadPoolExecutor(1, "raftlog-job-list")

        self._job_counts_by_node: Counter[str] = Counter()
        """How many of the listed jobs each node runs or has been chosen for, by shortened node id."""
        self._nodes_of_unlisted_jobs: dict[str, str] = {}
        """The node that was chosen for each job that Ray has not listed yet, by job id."""
        self._placement_lock = threading.Lock()
        """Protects ``_job_counts_by_node`` and ``_nodes_of_unlisted_jobs``, which several threads use."""

        self._running: Sequence[Job] = ()
        """The jobs that were running when Ray's jobs were last listed."""
        self._unrecorded_ends: dict[str, _UnrecordedEnd] = {}
        """The jobs that have ended although Ray lists them as pending or running, by job id."""
        self._check_actors_at = 0.0
        self._actors: dict[str, Any] = {}
        self._failing_calls: set[str] = set()
        self.memory_guard: Final = MemoryGuard(lambda: self._running, self._call_in_job)

    async def list(self) -> Sequence[Job]:
        """Return all jobs of this cluster's deployments."""
        return await self._call("list the jobs", self._list, self._listing_thread)

    async def submit(self, job: Job, program: Program, package: Package) -> None:
        """Submit a job, unless one with its id exists."""
        try:
            await self._call("submit a job", partial(self._submit, job, program, package))
        except RaftlogError:
            with self._placement_lock:
                self._nodes_of_unlisted_jobs.pop(job.id, None)
            raise

    async def stop(self, job: Job) -> None:
        """Ask Ray to stop a job."""
        await self._call("stop a job", partial(self._stop, job))

    async def delete(self, job: Job) -> None:
        """Remove an ended job from Ray's job table. Its log files are removed too."""
        await self._call("delete a job", partial(self._delete, job))

    async def limit_output(self) -> None:
        """Keep the output of running jobs from filling their nodes' disks, until this call is cancelled."""
        reported: set[str] = set()
        while True:
            await asyncio.sleep(ROTATION_INTERVAL_S)
            jobs = self._running
            results = await asyncio.gather(*map(self._rotate, jobs), return_exceptions=True)
            failed = {job.id: error for job, error in zip(jobs, results, strict=True) if error is not None}
            for job_id in failed.keys() - reported:
                logger.warning("cannot limit the output of job %s: %r", job_id, failed[job_id])
            reported = set(failed)

    async def _rotate(self, job: Job) -> None:
        # If the job has just ended, its actor is either not found (ValueError) or dead, and there is nothing
        # to rotate.
        with suppress(ValueError, ray.exceptions.RayActorError):
            actor = await asyncio.get_running_loop().run_in_executor(self._threads, _job_actor, job.id)
            async with asyncio.timeout(_HTTP_TIMEOUT_S):
                await rotate_output(actor, job.id)

    async def _call_in_job(self, job: Job, function: Callable[[object], T]) -> T | None:
        """Run a function in a job's actor. Return None if the job has ended or the call fails."""
        try:
            if (actor := self._actors.get(job.id)) is None:
                loop = asyncio.get_running_loop()
                actor = self._actors[job.id] = await loop.run_in_executor(self._threads, _job_actor, job.id)
            result: T = await asyncio.wait_for(actor.__ray_call__.remote(function), _ACTOR_TIMEOUT_S)
        except (ValueError, ray.exceptions.RayError, TimeoutError) as error:
            if isinstance(error, ray.exceptions.RayTaskError) and job.id not in self._failing_calls:
                self._failing_calls.add(job.id)
                logger.warning("cannot watch the memory of job %s: %s", job.id, _last_line(str(error)))
            return None
        return result

    def _delete(self, job: Job) -> None:
        client = self._connected()
        details = client.get_job_info(job.id)
        if job.was_dropped and not details.status.is_terminal():
            # A restart of Ray's head node has ended this job, but Ray still considers it active, and will not
            # delete it until it times out. The deployment supervisor retries the deletion later.
            return

        driver_id = details.job_id
        # A program that has connected to Ray (and so has a driver id) may have worker log files on any node.
        # A program that never connected has log files only on the node where it ran.
        nodes = [node_id for node_id in _alive_nodes() if driver_id or job.node_id in (None, node_id)]

        # Delete the log files first. Once the job is deleted from Ray, nothing records which files belonged
        # to it.
        try:
            remove_output(nodes, job.id, driver_id)
        except ray.exceptions.RayError as error:
            logger.warning("the log files of job %s may be left on its nodes: %s", job.id, error)
        client.delete_job(job.id)

    async def _call(self, what: str, call: Callable[[], T], threads: ThreadPoolExecutor | None = None) -> T:
        try:
            return await asyncio.get_running_loop().run_in_executor(threads or self._threads, call)
        except RaftlogError:
            raise
        except Exception as error:  # Ray's client raises RuntimeError, and the errors of `requests` and gRPC
            self._client = None  # the dashboard may have a new address
            raise DeploymentsUnavailable(
                f"cannot {what} through Ray's dashboard: {_last_line(str(error)) or type(error).__name__}"
            ) from error

    def _connected(self) -> Any:
        client = self._client
        if client is None:
            client = self._client = _connect()
        return client

    def _list(self) -> Sequence[Job]:
        """Return this cluster's jobs, with corrections where Ray has missed that a job has ended.

        This method also ends the pending jobs that can never start, and counts the jobs on each node, from
        which new jobs are placed.
        """
        jobs: list[Job] = []
        load: Counter[str] = Counter()
        alive_nodes = cache(_alive_nodes)  # Most listings never need the nodes.
        for details in self._connected().list_jobs():
            metadata = details.metadata or {}
            parts = _JOB_ID.fullmatch(details.submission_id or "")
            if parts is None or metadata.get(_CLUSTER_KEY) != self._cluster:
                continue

            job = self._with_unrecorded_end(_job_of(details, parts))
            job = self._fail_if_head_restarted(job, metadata.get(_HEAD_KEY), alive_nodes)
            jobs.append(job)

            # This list has the shortened id of the one node that ``_choose_nodes`` has chosen for the job. It
            # is empty if the choice was left to Ray.
            allowed_nodes = metadata.get(_NODES_KEY, "").split()
            if job.state == "running" and job.node_id:
                load[job.node_id[:_NODE_ID_CHARS]] += 1
            elif job.state == "pending" and allowed_nodes:
                load[allowed_nodes[0]] += 1
                _kill_if_nodes_died(job, allowed_nodes, alive_nodes())

        self._update_load(load, jobs)

        self._running = [job for job in jobs if job.state == "running"]
        self._forget_deleted_jobs({job.id for job in jobs})
        if self._running and time.monotonic() >= self._check_actors_at:
            self._check_actors()
        return jobs

    def _fail_if_head_restarted(
        self, job: Job, accepting_head_id: str | None, alive_nodes: Callable[[], Collection[str]]
    ) -> Job:
        """Return the job as failed if Ray's head has restarted while it was pending, and otherwise unchanged.

        Such a job's program never starts. Its actor is killed, because it would keep its resources reserved.
        """
        if job.state == "pending" and accepting_head_id and accepting_head_id not in alive_nodes():
            _kill_job_actor(job.id)
            self._unrecorded_ends[job.id] = _UnrecordedEnd(HEAD_RESTARTED, was_dropped=True)
            return self._with_unrecorded_end(job)
        return job

    def _update_load(self, load: Counter[str], listed_jobs: Sequence[Job]) -> None:
        """Store the number of listed jobs on each node. These jobs no longer count as unlisted."""
        with self._placement_lock:
            self._job_counts_by_node = load
            for job in listed_jobs:
                self._nodes_of_unlisted_jobs.pop(job.id, None)

    def _forget_deleted_jobs(self, listed: set[str]) -> None:
        for remembered in (self._actors, self.memory_guard.kill_reasons, self._unrecorded_ends):
            for job_id in set(remembered) - listed:
                remembered.pop(job_id, None)
        self._failing_calls &= listed

    def _check_actors(self) -> None:
        """Find the jobs that Ray lists as running although their actors are gone.

        When a job's actor dies, only Ray's job manager (in the head node's dashboard agent) updates the job's
        status. After a restart of the head node, the job manager does not exist until a job is submitted or
        stopped.
        """
        self._check_actors_at = time.monotonic() + LIVENESS_INTERVAL_S
        gone = _jobs_without_actor([job.id for job in self._running])
        if gone:
            # Ask Ray to stop one of the dead jobs, only for the side effect: the request starts Ray's job
            # manager, which is not running after a restart of the head node. The manager then marks all the
            # dead jobs as failed, so that they can be deleted.
            self._connected().stop_job(gone[0])
        self._unrecorded_ends.update(dict.fromkeys(gone, _UnrecordedEnd(_LOST)))

    def _with_unrecorded_end(self, job: Job) -> Job:
        """Return the job with a corrected state and error, if Ray has missed that the job ended, or why."""
        # Ray may list a job as live although the job's actor has died, because the actor itself is what
        # records the program's end. Report such a job as failed.
        if job.is_live and job.id in self._unrecorded_ends:
            end = self._unrecorded_ends[job.id]
            job = replace(job, state="failed", error=end.error, was_dropped=end.was_dropped)
        return (
            job if job.is_live else replace(job, error=self.memory_guard.kill_reasons.get(job.id, job.error))
        )

    def _submit(self, job: Job, program: Program, package: Package) -> None:
        """Submit a job to Ray, unless one with its id exists. Raise ConfigError if Ray rejects it as
        invalid.
        """
        client = self._connected()
        identity = JobIdentity(
            cluster=self._cluster,
            deployment=job.deployment,
            version=job.version,
            replica=job.replica,
            job_id=job.id,
            uid=job.uid,
            attempt=job.attempt,
        )
        variables = {"RAFTLOG_CLUSTER": self._cluster, VARIABLE: identity.encode()}
        runtime_env = runtime_env_of(package, variables, job.timeout_s)

        # The job's metadata records the allowed nodes and the current head node. ``_list`` uses them to
        # recognise a pending job that can never start.
        selector, allowed_nodes = self._choose_nodes(job, program)
        head = next((node for node, resources in _alive_nodes().items() if _HEAD_RESOURCE in resources), "")

        # Ray puts a job that reserves nothing on the head, and its autoscaler considers the job's node idle.
        # One byte prevents both.
        placeholder_memory = 0 if _reserves_resources(program) else 1

        # Ray deletes its copy of a working directory when no job uses it, so each submission offers it again.
        with tempfile.TemporaryDirectory(prefix="raftlog-code-") as folder:
            if package.files is not None:
                archive = Path(folder, "code.zip")
                # Each replica gets a zip file with a different hash. If two jobs with the same hash started
                # together on a node, Ray would delete the first one's folder to unpack it for the second.
                _write_own_copy(archive, package.files, job)
                runtime_env["working_dir"] = str(archive)
            try:
                client.submit_job(
                    entrypoint=entrypoint_of(program, runtime_env),
                    submission_id=job.id,
                    runtime_env=runtime_env,
                    metadata={
                        _CLUSTER_KEY: self._cluster,
                        _NODES_KEY: " ".join(allowed_nodes),
                        _HEAD_KEY: head,
                    },
                    entrypoint_num_cpus=program.num_cpus,
                    entrypoint_num_gpus=program.num_gpus,
                    entrypoint_memory=program.memory or placeholder_memory,
                    entrypoint_resources=program.resources or None,
                    entrypoint_label_selector=selector,
                )
            except (ValueError, TypeError) as error:
                raise ConfigError(f"Ray has rejected the job: {_last_line(str(error))}") from error
            # Ray's client raises RuntimeError for every HTTP error, so only the message tells them apart.
            except RuntimeError as error:
                if f"{job.id} already exists" in str(error):
                    return
                if "status code 400" in str(error):
                    raise ConfigError(f"Ray has rejected the job: {_last_line(str(error))}") from error
                raise

    def _choose_nodes(self, job: Job, program: Program) -> tuple[dict[str, str] | None, Sequence[str]]:
        """Return the label selector for a program's job, and the shortened ids of the nodes that match it.

        Ray places a program that reserves resources. Any other goes to the node with the fewest programs
        among those that have CPUs, and to the head only if no other node has CPUs. Ray itself would put all
        of them on one node.
        """
        if _reserves_resources(program):
            return None, ()
        nodes = _alive_nodes()
        candidates = _nodes_for_programs(nodes)

        with self._placement_lock:
            load = self._job_counts_by_node + Counter(self._nodes_of_unlisted_jobs.values())
            chosen = sorted(candidates, key=lambda node_id: load[node_id[:_NODE_ID_CHARS]])[:1]
            if chosen:
                self._nodes_of_unlisted_jobs[job.id] = chosen[0][:_NODE_ID_CHARS]

        # The selector names the nodes to avoid, so that a node that joins later can run the job too.
        avoided = [node_id for node_id in nodes if node_id not in chosen]
        selector = {"ray.io/node-id": f"!in({','.join(avoided)})"} if avoided else None
        return selector, [node_id[:_NODE_ID_CHARS] for node_id in chosen]

    def _stop(self, job: Job) -> None:
        self._connected().stop_job(job.id)
        if job.state == "pending":
            # Ray only queues the request until the job has started, and it might never start.
            _kill_job_actor(job.id)


def _nodes_for_programs(nodes: Mapping[str, Mapping[str, float]]) -> list[str]:
    """Return the nodes that have CPUs, given each node's resources. The head counts only if it is the only
    one.
    """
    with_cpus = [node_id for node_id, resources in nodes.items() if resources.get("CPU")]
    return [node_id for node_id in with_cpus if _HEAD_RESOURCE not in nodes[node_id]] or with_cpus


def _kill_if_nodes_died(job: Job, allowed_nodes: Collection[str], alive_nodes: Collection[str]) -> None:
    """End a pending job whose allowed nodes have all died. It would otherwise wait for 15 minutes."""
    if not any(node_id[:_NODE_ID_CHARS] in allowed_nodes for node_id in alive_nodes):
        _kill_job_actor(job.id)


def _connect() -> Any:
    """Return a client of the Jobs API."""
    try:
        import requests  # noqa: F401 - Ray's client imports without it, and fails only when it is created
        from ray.job_submission import JobSubmissionClient
    except ImportError as error:
        raise DeploymentsUnavailable(
            f"deployments need Ray's Jobs API, which is not installed on Ray's head node ({error})",
            hint='run `pip install "raftlog[deployments]"` on every node, and restart Ray',
            has_no_jobs=True,
        ) from error
    # Ray reports an empty URL if the head runs no dashboard. It reports None if the dashboard was slow to
    # start, in which case it may be running by now. ``ray_private`` returns None if this Ray release lacks
    # the function.
    get_dashboard_url = ray_private("worker", "get_dashboard_url")
    if get_dashboard_url is not None and get_dashboard_url() == "":
        raise DeploymentsUnavailable(
            "deployments need Ray's dashboard, but the head of this Ray cluster does not run it",
            hint='install "raftlog[deployments]", and start Ray with `ray start --head`; the local Ray that '
            "raftlog.start() creates has no dashboard",
            has_no_jobs=True,
        )

    class Client(JobSubmissionClient):
        def _do_request(self, *args: Any, **kwargs: Any) -> Any:
            # Add a timeout, because Ray's client has none, and a hanging dashboard would block the supervisor
            # for ever. Also disable any HTTP proxy that is set in the environment.
            defaults: dict[str, Any] = {
                "timeout": _HTTP_TIMEOUT_S,
                "proxies": dict.fromkeys(("http", "https", "all"), ""),
            }
            return super()._do_request(*args, **defaults | kwargs)

        def list_jobs(self) -> list[Any]:
            jobs = _read_job_table()
            if jobs is None:
                return super().list_jobs()
            # Check that Ray's dashboard is up: this request raises an error if it is down. Listing the jobs
            # has succeeded without the dashboard, but the caller needs the dashboard to start and stop jobs.
            self.get_version()
            return jobs

    # Environment variables such as RAY_ADDRESS would override the address below, and may point to another Ray
    # cluster. This call removes them.
    forget_other_clusters()
    return Client(ray.get_runtime_context().gcs_address)


def _read_job_table() -> list[Any] | None:
    """Read the deployments' jobs directly from Ray's key-value store. Return None if this Ray release does
    not allow that.

    The supervisor lists the jobs every second, and the dashboard's list is too long for that. It cannot be
    filtered, and includes every job and driver that Ray has ever run, even each ``raftlog`` command.
    """
    try:
        from ray.dashboard.modules.job.common import JobInfo, JobInfoStorageClient

        gcs = ray_private("worker", "global_worker", "gcs_client")
        list_keys = gcs.internal_kv_keys
        get_values = gcs.internal_kv_multi_get
        decode = JobInfo.from_json
        prefix = JobInfoStorageClient.JOB_DATA_KEY_PREFIX.encode()
    except ImportError, AttributeError:
        return None
    if (namespace := ray_private("ray_constants", "KV_NAMESPACE_JOB")) is None:
        return None
    keys = list_keys(prefix + b"raftlog-", namespace, timeout=_HTTP_TIMEOUT_S)
    values = get_values(keys, namespace, timeout=_HTTP_TIMEOUT_S) if keys else {}
    return [
        SimpleNamespace(**vars(decode(json.loads(value))), submission_id=key.removeprefix(prefix).decode())
        for key, value in values.items()
    ]


def _write_own_copy(path: Path, files: bytes, job: Job) -> None:
    """Write a zip file whose hash differs from that of every other replica and deployment.

    Ray names a working directory after that hash. If two jobs with the same one start together on a node, Ray
    deletes the folder in which the first is already running, to unpack it again for the second.
    """
    path.write_bytes(files)
    with zipfile.ZipFile(path, "a") as archive:
        archive.comment = f"{job.uid} {job.version} {job.replica}".encode()


def _reserves_resources(program: Program) -> bool:
    return bool(program.num_cpus or program.num_gpus or program.memory or any(program.resources.values()))


def _alive_nodes() -> dict[str, Any]:
    """Return the total resources of each live node, by node id."""
    return {node["NodeID"]: node["Resources"] for node in ray.nodes() if node["Alive"]}


def _job_actor(job_id: str) -> Any:
    """Return the actor in which Ray runs a job. Raise ValueError if there is none."""
    from ray.dashboard.modules.job.common import JOB_ACTOR_NAME_TEMPLATE, SUPERVISOR_ACTOR_RAY_NAMESPACE

    return ray.get_actor(
        JOB_ACTOR_NAME_TEMPLATE.format(job_id=job_id), namespace=SUPERVISOR_ACTOR_RAY_NAMESPACE
    )


def _jobs_without_actor(job_ids: Sequence[str]) -> list[str]:
    """Return the jobs whose actors have died. Ray frees the name of an actor when it or its node dies."""
    from ray.dashboard.modules.job.common import JOB_ACTOR_NAME_TEMPLATE

    named: Any = ray.util.list_named_actors(all_namespaces=True)
    names = {actor["name"] for actor in named}
    return [job_id for job_id in job_ids if JOB_ACTOR_NAME_TEMPLATE.format(job_id=job_id) not in names]


def _kill_job_actor(job_id: str) -> None:
    """Kill the actor in which Ray runs a job, after which Ray marks the job as failed."""
    with suppress(ValueError):  # there is no such actor
        ray.kill(_job_actor(job_id))


def _job_of(details: Any, parts: re.Match[str]) -> Job:
    """Convert Ray's ``JobDetails``, given the parts of its id."""
    name, uid, version, replica, attempt = parts.groups()
    state = details.status.value.lower()
    has_ended = state not in ("pending", "running")
    message = (details.message or "") if has_ended else ""
    # The URL of Ray's agent on the job's node has the form "http://HOST:PORT", and gives the node's address.
    agent = details.driver_agent_http_address
    return Job(
        id=details.submission_id,
        deployment=name,
        uid=uid,
        version=int(version),
        replica=int(replica),
        attempt=int(attempt),
        state=state,
        error=cause_of(state, message) if has_ended else None,
        started_ms=details.start_time,
        ended_ms=details.end_time,
        node_id=details.driver_node_id,
        node_address=agent and agent.removeprefix("http://").rpartition(":")[0],
        reserved_bytes=_reserved_bytes(details),
        # A job counts as dropped if Ray gave up on it while it was pending, so that its program never ran.
        was_dropped=state == "failed" and message.startswith(_START_TIMED_OUT),
    )


def _reserved_bytes(details: Any) -> int:
    reserved = int(getattr(details, "entrypoint_memory", None) or 0)
    # A program that reserves no memory is submitted with a placeholder of one byte, so report that as 0.
    return reserved if reserved > 1 else 0


def cause_of(state: str, message: str) -> str:
    """Say in one line why a job has ended, given its final state and Ray's message."""
    if state == "succeeded":
        return "the program exited with code 0"
    if state == "stopped":
        return "its Ray job was stopped"

    lines = [line.strip() for line in message.splitlines() if line.strip()]
    if exited := _EXIT_CODE.match(message):
        # The first line has the exit code, and the others are the end of the program's output.
        return _cause_of_exit(int(exited[1]), lines[1:])
    if message.startswith("runtime_env setup failed"):
        errors = [line for line in lines if line.startswith("ERROR:")] or lines
        return f"its runtime_env could not be set up: {errors[-1]}"
    if message.startswith("Job supervisor actor died"):
        return f"{_LOST}: {lines[-1]}"
    if "failed to get job supervisor" in message:
        return _LOST
    if message.startswith(_START_TIMED_OUT):
        return NOT_STARTED
    return lines[-1] if lines else "its Ray job has failed"


def _cause_of_exit(code: int, lines: Sequence[str]) -> str:
    """Say in one line why a program has exited, given its exit code and the last lines of its job's
    output.
    """
    if code < 0:
        return f"the program was killed by signal {-code}"

    output = [line for line in lines if not line.startswith("Running entrypoint for job")]
    output = [line for line in output if "Runtime env is setting up" not in line]
    for line in reversed(output):
        if exception := _EXCEPTION_LINE.fullmatch(line):
            return exception[1]

    cause = f"the program exited with code {code}"
    return f"{cause}: {output[-1]}" if output else cause


def _last_line(text: str) -> str:
    """Return the last line of an error, because Ray's dashboard sends whole tracebacks."""
    return next((line.strip() for line in reversed(text.splitlines()) if line.strip(" .")), "")

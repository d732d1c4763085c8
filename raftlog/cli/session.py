"""Helpers that all commands share: the connection to the cluster, terminal output and error reporting."""

from __future__ import annotations

import contextlib
import io
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, Final, TextIO

import typer

from raftlog.cli.advice import format_error_for_shell, remember_cluster, suggest
from raftlog.cli.flags import flag_option
from raftlog.cli.interrupts import terminate, warn_if_interrupted
from raftlog.errors import ConfigError, NoRay, NotRunning, RaftlogError
from raftlog.util.visible import redact_address, visible

if TYPE_CHECKING:
    from rich.console import Console

    from raftlog.api.log import Log
    from raftlog.client.cluster.connections import Bootstrap
    from raftlog.client.cluster.start_options import StartOptions
    from raftlog.config.environment import Environment
    from raftlog.deployment.on_ray.supervisor_client import SupervisorClient

CONNECT_TIMEOUT_S = 10.0
"""How long a command waits for a cluster to respond."""
RECALL_TIMEOUT_S: Final = 1.0
"""How long a command tries the cluster's cached addresses before it looks the cluster up through Ray."""
LATE_S: Final = 2.0
"""How long a command may run before the cluster's health is checked, to tell the user why the command is
slow. A second check follows after the same delay.
"""
EXPLAIN_TIMEOUT_S: Final = 3.0
"""How long the health check that explains a slow command waits for brokers to respond."""
HEAD_OUTAGE_MAX_S: Final = 7 * 86_400
"""How long ``raftlog console`` and ``raftlog status --watch`` keep running while Ray's head node is down. The
Helm chart sets the same limit for brokers.
"""
PIPE_WIDTH = 200
"""The width of tables written to pipes and files. It is large so that nothing is wrapped or truncated."""
MUTATING_COMMANDS: Final = frozenset(
    {"abort", "add", "allow", "alter", "create", "delete", "delete-records", "deny", "drain", "passwd"}
    | {"remove", "reset", "restore", "retry", "revive", "rewind", "set", "upgrade"}
    | {"expire", "keep", "mark", "unmark"}
)
"""The names of the subcommands that modify a cluster."""
_LAUNCHING_COMMANDS: Final = frozenset({"start", "restart", "work", "logs", "archive", "points"})
"""The commands, and groups of commands, that may launch actors or tasks on Ray. The others only attach."""
INTERRUPTED_CHANGE_WARNING: Final = "the cluster may still carry out the request"
"""The warning that is printed when a command that modifies the cluster is interrupted."""

ClusterOption = Annotated[
    str,
    typer.Option(
        "--cluster",
        "-c",
        envvar="RAFTLOG_CLUSTER",
        help="Name of the cluster.",
        metavar="NAME",
        callback=remember_cluster,
    ),
]
JsonOption = Annotated[bool, flag_option("--json", help="Print JSON instead of tables.")]


@dataclass(frozen=True, slots=True)
class Session:
    """The functions through which commands reach a cluster. Tests substitute their own as click's ``obj``.

    Args:
        connect: Takes a cluster name and returns a Log, or raises NotRunning.
        start: Bootstraps or recovers a cluster on the running Ray cluster.
        shutdown: Takes a cluster name and a force flag, and stops the cluster. Returns the directory in which
            the data remains, or None if the data was removed or the directory is unknown.
        plan: Takes a cluster name and whether to start rebalancing now. Returns the planned replica moves.
        origin: Takes a cluster name. Returns a description of whether ``start`` bootstrapped or recovered the
            cluster, and of where its data is.
        options: Takes a cluster name and returns the options that it was started with, or raises NotRunning.
        supervisor: Takes a cluster name and returns a client for its deployment supervisor.
        last_options: Takes the name of a stopped cluster, and returns the options with which to restore it.
        restoring: Takes a cluster name. Returns the options of its start, if that restores it to a point.
    """

    connect: Callable[[str], Log]
    start: Callable[[StartOptions], Log]
    shutdown: Callable[[str, bool], str | None]
    plan: Callable[[str, bool], list[Any]]
    origin: Callable[[str], object] = lambda _: "runs"
    options: Callable[[str], StartOptions] | None = None
    supervisor: Callable[[str], SupervisorClient] = lambda name: _supervisor(name)
    last_options: Callable[[str], StartOptions] = lambda name: _default_options(name)
    restoring: Callable[[str], StartOptions | None] = lambda _: None


_real_stdout: TextIO | None = None
"""The real stdout, saved when :func:`session` redirects ``sys.stdout`` to stderr."""
_real_stderr: TextIO | None = None
"""A private duplicate of stderr, created by :func:`silence_library_stderr` before it silences the
original.
"""


_may_launch = True
"""False if the running command only attaches to Ray."""


def session(ctx: typer.Context) -> Session:
    """Return the session that a test has injected, or else the real session.

    The real session also reserves stdout for the command's result (see :func:`stdout`). Otherwise a Ray
    thread could print that a node has died, perhaps in the middle of a line of ``--json`` output.
    """
    global _real_stdout, _may_launch
    if isinstance(ctx.obj, Session):
        return ctx.obj

    # Note whether this command may launch actors or tasks. If it does not, attaching to Ray later skips the
    # upload of the working directory, which Ray performs in a program started by ``uv run``.
    _may_launch = not _LAUNCHING_COMMANDS.isdisjoint(ctx.command_path.split())
    if _real_stdout is None:
        _real_stdout = sys.stdout
        sys.stdout = sys.stderr
    return Session(
        connect=_connect,
        start=_start,
        shutdown=_shutdown,
        plan=_plan,
        origin=_start_report,
        options=_options,
        last_options=_last_options,
        restoring=_restoring,
    )


def outlive_ray_head() -> None:
    """Keep this process running while Ray's head node is down. Call this before Ray is imported.

    By default, Ray terminates a connected process after the head node has been unreachable for a minute.
    Monitoring commands need only the brokers, and are most useful during such an outage.
    """
    os.environ["RAY_gcs_rpc_server_reconnect_timeout_s"] = str(HEAD_OUTAGE_MAX_S)  # noqa: SIM112


def _attach() -> None:
    """Connect to the running Ray cluster, without forwarding the logs of actors.

    This never starts a Ray cluster, because that cluster and its brokers would end with this process.
    """
    check_inside_ray_cluster()
    _attach_quietly()
    # Replace Ray's SIGTERM handler, which prints the stacks of all threads.
    signal.signal(signal.SIGTERM, terminate)


def check_inside_ray_cluster() -> None:
    """Raise ConfigError if the user has named a remote cluster with ``--servers``."""
    from raftlog.config.environment import Environment

    servers = Environment.read().servers
    if servers:
        # --servers refers to a remote cluster. Attaching would start or stop the brokers of a different
        # cluster, on the local Ray.
        shown = redact_address(servers)
        raise ConfigError(
            f"this command works only inside the Ray cluster, and cannot be used with --servers {shown}"
        )


def _attach_quietly() -> None:
    with waiting_for("Ray's libraries to load"):
        from raftlog.actors.ray_connection import attach_ray

    attach_ray(log_to_driver=False, may_launch=_may_launch)


def _attach_from_thread() -> None:
    """Connect to Ray from a non-main thread, and silence Ray's warning that it cannot install a SIGTERM
    handler there.
    """
    import logging

    logging.getLogger("ray._private.worker").setLevel(logging.ERROR)
    _attach_quietly()


def log_in(servers: str | None, user: str | None) -> None:
    """Export ``--servers`` and ``--user`` as environment variables.

    The code that connects reads them from the environment, together with the password.
    """
    for variable, value in (("RAFTLOG_SERVERS", servers), ("RAFTLOG_USER", user)):
        if value:
            os.environ[variable] = value


def _connect(name: str) -> Log:
    """Connect to the cluster for a command, and prompt for a password if one is needed.

    With ``--servers``, connect directly. Otherwise try the addresses cached by an earlier command, because
    attaching to Ray is slow, and look the cluster up through Ray only if that fails.
    """
    import raftlog
    from raftlog.config.environment import Environment

    environment = Environment.read()
    _prompt_for_missing_password(environment)

    if environment.servers:
        from raftlog.api.connect import warn_of_unused_name

        warn_of_unused_name(name, environment)
        return raftlog.connect(timeout=CONNECT_TIMEOUT_S)

    # The cache holds the cluster's secret and the brokers' ports. It is of no use to someone who logs in as a
    # user, or who connects through Ray actors.
    can_use_cache = not (environment.user or environment.token) and environment.transport == "streams"
    if os.environ.get("RAFTLOG_DEPLOYMENT"):  # a deployed command needs Ray anyway, for its reports
        can_use_cache = False
    log = _connect_from_cache(name) if can_use_cache else None
    if log is None:
        with _advice_for_stored_cluster(name):
            _attach()
        log = raftlog.connect(name, timeout=CONNECT_TIMEOUT_S)
        if can_use_cache:
            from raftlog.cli import connection_cache

            connection_cache.remember(log.bootstrap)
    return log


@contextlib.contextmanager
def _advice_for_stored_cluster(name: str) -> Iterator[None]:
    """If no Ray is running but this machine has the cluster's data, name the commands that bring it back."""
    try:
        yield
    except NoRay as error:
        from raftlog.actors.nodes.data_dirs import State, recorded_data_dirs

        is_stored = any(known.state is State.HERE for known in recorded_data_dirs(name, ""))
        if not is_stored or not error.details.get("is_stopped"):
            raise
        raise NoRay(
            f"{error.message}, but the records of the cluster {name!r} are still on its disk",
            hint="run `ray get-auth-token --generate`, `ray start --head` and "
            f"{suggest('raftlog start')}, and then repeat this command",
        ) from error


def _prompt_for_missing_password(environment: Environment) -> None:
    """Ask for the password of a user who has given none, and put it into the environment."""
    has_secret = environment.password or environment.token
    # Never prompt during shell completion.
    may_ask = sys.stdin.isatty() and "_RAFTLOG_COMPLETE" not in os.environ
    if environment.user and not has_secret and may_ask:
        os.environ["RAFTLOG_PASSWORD"] = typer.prompt(
            f"Password for {environment.user}", hide_input=True, err=True
        )


def _connect_from_cache(name: str) -> Log | None:
    """Connect to the cluster's cached addresses, without Ray. Return None if none are cached or none
    respond.
    """
    from raftlog.api.log import Log
    from raftlog.cli import connection_cache
    from raftlog.client.cluster import process_client

    bootstrap = None if process_client.is_attached() else connection_cache.recall(name)
    if bootstrap is None or not responds(bootstrap):
        return None
    # If all brokers move while this command runs, the client needs Ray to find them again.
    process_client.attach = _attach_from_thread
    return Log(bootstrap)


def responds(bootstrap: Bootstrap) -> bool:
    """Return whether a broker promptly responds at these addresses, which may be outdated."""
    from raftlog.api.connect import log_in_to_any_broker
    from raftlog.client.cluster.io_thread import io_thread

    try:
        io_thread().call(log_in_to_any_broker(bootstrap, RECALL_TIMEOUT_S))
    except RaftlogError:
        return False
    return True


def _supervisor(name: str) -> SupervisorClient:
    _attach()
    from raftlog.deployment.on_ray.supervisor_client import SupervisorClient

    return SupervisorClient(name)


def _plan(name: str, begin: bool) -> list[Any]:
    _attach()
    from raftlog.actors.cluster.launch import plan

    return plan(name, begin)


def _start(options: StartOptions) -> Log:
    from raftlog.api import lifecycle
    from raftlog.cli import connection_cache

    _attach()
    with warn_if_interrupted(
        lambda: f"the cluster may be partly started; check with {suggest('raftlog status')}"
    ):
        log = lifecycle.start(options)
    connection_cache.remember(log.bootstrap)
    return log


def _start_report(name: str) -> object:
    from raftlog.actors.cluster.launch import start_report_of

    return start_report_of(name)


def _options(name: str) -> StartOptions:
    _attach()
    from raftlog.actors.cluster.launch import start_options_of

    return start_options_of(name)


def _default_options(name: str) -> StartOptions:
    from raftlog.client.cluster.start_options import StartOptions

    return StartOptions(name=name)


def _restoring(name: str) -> StartOptions | None:
    try:
        _attach()
        from raftlog.actors.cluster.launch import restore_options_of

        return restore_options_of(name)
    except NotRunning:
        return None


def _last_options(name: str) -> StartOptions:
    try:
        _attach()
    except NotRunning:
        # Ray is not running. Use the default options, because commands that only read the archive work
        # without Ray.
        return _default_options(name)
    from raftlog.actors.cluster.stopped_cluster import last_start_options

    with waiting_for("the nodes to report how the cluster was last started"):
        return last_start_options(name)


def _shutdown(name: str, force: bool) -> str | None:
    import raftlog
    from raftlog.cli import connection_cache

    _attach()
    from raftlog.actors.cluster.launch import data_dir_of

    data_dir = data_dir_of(name)
    with warn_if_interrupted(
        lambda: f"the cluster may still shut down; check with {suggest('raftlog status')}"
    ):
        raftlog.shutdown(name, force=force)
    connection_cache.forget(name)
    return data_dir


@contextlib.contextmanager
def connected(
    ctx: typer.Context, cluster: str, explain: bool = True, progress: Callable[[], int] | None = None
) -> Iterator[Log]:
    """Connect to a cluster, yield the Log, and close it when the block exits.

    Args:
        ctx: The command's context.
        cluster: The cluster's name.
        explain: Whether to print what is wrong if the command is slow and the cluster is failing.
        progress: Returns a number that grows while the command advances. The cluster is then checked whenever
            the command stalls, instead of only at its start.

    Raises:
        NotRunning: No cluster with that name responds.
    """
    log = session(ctx).connect(cluster)
    ended = threading.Event()
    if explain:
        threading.Thread(target=_explain_if_slow, args=(log, ended, progress), daemon=True).start()
    warning = INTERRUPTED_CHANGE_WARNING if ctx.info_name in MUTATING_COMMANDS else ""
    try:
        with warn_if_interrupted(lambda: warning):
            yield log
    finally:
        ended.set()
        log.close()


def _explain_if_slow(log: Log, ended: threading.Event, progress: Callable[[], int] | None) -> None:
    """Tell the user what is wrong with the cluster while a command is slow.

    The diagnosis is printed once, if two health checks in a row fail and the command is still running.
    """
    from raftlog.client.admin.health import check

    wait_s = LATE_S
    previous_progress = 0
    was_blocked = False
    while not ended.wait(wait_s):
        if progress is not None and progress() != previous_progress:
            previous_progress = progress()
            wait_s = LATE_S
            was_blocked = False
            continue

        try:
            health = check(log, timeout=EXPLAIN_TIMEOUT_S)
        except RaftlogError:
            return  # Print nothing. The running command will hit the same error and report it.
        # Damaged records that are waiting for repair cannot be read. That can stall a command, although the
        # health check does not rate the cluster as "failing".
        is_blocked = health.state == "failing" or any(problem.kind == "repair" for problem in health.problems)
        if is_blocked and was_blocked and not ended.is_set():
            say(f"still waiting: {health}")
            return

        # Without a progress counter, a later stall cannot be detected, so one healthy check is enough.
        if not is_blocked and progress is None:
            return
        # While the cluster is healthy, double the wait between health checks. The command may be stalled for
        # hours for a harmless reason, such as output that is piped into `less`.
        wait_s = LATE_S if is_blocked else 2 * wait_s
        was_blocked = is_blocked


def waiting_for(what: str | Callable[[], str]) -> AbstractContextManager[None]:
    """Return a context manager that prints "waiting for <what>" on stderr if its block takes over three
    seconds.
    """
    from raftlog.actors import waiting

    waiting.tell = say
    return waiting.waiting_for(what)


def explain(log: Log) -> str:
    """Return what is wrong with the cluster, as ``raftlog health`` prints it."""
    from raftlog.client.admin.health import check

    try:
        health = check(log, timeout=EXPLAIN_TIMEOUT_S)
    except RaftlogError as error:
        return f"no broker responds ({error.message})"
    return "the brokers report no problems" if health.state == "well" else str(health)


def say(text: str) -> None:
    """Print a line for the user on stderr. Stdout is reserved for the command's result."""
    typer.echo(visible(text, lines=True), err=True)


def silence_library_stderr(ctx: typer.Context) -> None:
    """Redirect stderr to /dev/null, keeping a private duplicate for this command's errors.

    Ray's libraries write log lines to stderr, and dump the stacks of all threads when they are stopped. That
    output would corrupt what the command draws on the terminal.
    """
    global _real_stderr
    if isinstance(ctx.obj, Session) or _real_stderr is not None:
        return
    sys.stderr.flush()
    _real_stderr = os.fdopen(os.dup(2), "w", buffering=1)
    null = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null, 2)
    os.close(null)


def stdout() -> TextIO:
    """Return the stream for the command's result. Nothing else is written to it."""
    return _real_stdout or sys.stdout


def console(*, stderr: bool = False) -> Console:
    """Return a rich console for stdout or stderr. If the stream is not a terminal, lines are never
    truncated.
    """
    from rich.console import Console
    from rich.segment import Segment

    class Quiet(Console):
        def on_broken_pipe(self) -> None:
            # ``QuietGroup`` turns a broken pipe into exit code 0, whereas rich would exit with 1.
            raise BrokenPipeError

        def render(self, renderable: Any, options: Any = None) -> Iterator[Segment]:
            """Escape control characters in the text, so that only rich itself sends control sequences to the
            terminal.
            """
            for text, style, control in super().render(renderable, options):
                yield Segment(text if control else visible(text, lines=True), style, control)

    stream = sys.stderr if stderr else stdout()
    return Quiet(
        file=stream,
        emoji=False,
        width=None if stream.isatty() else PIPE_WIDTH,
        highlight=False,
        soft_wrap=not stream.isatty(),
    )


def print_json(value: Any) -> None:
    """Print a line of JSON. Structs and dataclasses become objects, and bytes become base64."""
    import msgspec

    write_out(msgspec.json.encode(value) + b"\n")


def for_terminal(data: bytes) -> bytes:
    """Escape control characters, so that a terminal displays them instead of executing them.

    Bytes that are not valid UTF-8 are written like ``\\xff``.
    """
    return visible(data.decode(errors="backslashreplace"), lines=True).encode()


def write_out(data: bytes) -> None:
    """Write bytes to stdout and flush. If stdout is a terminal, control characters are escaped.

    Raises:
        BrokenPipeError: The reader has closed the pipe.
    """
    stdout().buffer.write(for_terminal(data) if stdout().isatty() else data)
    stdout().buffer.flush()


def print_error(error: BaseException) -> None:
    """Print one red line on stderr: what happened, and what to do."""
    coloured(f"error: {visible(format_error_for_shell(error), lines=True)}", typer.colors.RED, _real_stderr)


def coloured(text: str, colour: str, file: TextIO | None = None) -> None:
    """Print a line on stderr, in colour if that is a terminal and NO_COLOR is not set
    (https://no-color.org).
    """
    typer.secho(text, file=file, fg=None if os.environ.get("NO_COLOR") else colour, err=True)


def discard_stdout() -> None:
    """Redirect stdout to /dev/null after a broken pipe, so that Python's flush at exit does not fail."""
    with contextlib.suppress(io.UnsupportedOperation, OSError, ValueError):
        null = os.open(os.devnull, os.O_WRONLY)
        os.dup2(null, stdout().fileno())
        os.close(null)


def is_stdout_pipe_closed() -> bool:
    """Return whether stdout is a pipe whose reader has closed it.

    Without this check, ``consume --follow`` would not notice until it had something to write.
    """
    import select

    try:
        poll = select.poll()
        poll.register(stdout().fileno(), 0)
    # stdout has no file descriptor, as when a test captures it.
    except io.UnsupportedOperation, OSError, ValueError:
        return False
    return any(event & select.POLLERR for _, event in poll.poll(0))

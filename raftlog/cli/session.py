"""What all commands need: the connection to the cluster, the terminal, and the line that reports an error."""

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

from raftlog.cli.interrupts import at_stake, terminate
from raftlog.errors import ConfigError, RaftlogError
from raftlog.telemetry.visible import shown_address, visible

if TYPE_CHECKING:
    from rich.console import Console

    from raftlog.client.cluster.start_options import StartOptions
    from raftlog.client.log import Log

CONNECT_TIMEOUT_S = 10.0
"""How long a command waits for a cluster to answer."""
RECALL_TIMEOUT_S: Final = 1.0
"""How long it waits where the cluster was the last time, before it asks Ray."""
LATE_S: Final = 2.0
"""If a command takes longer than twice this, the cluster's health is checked."""
EXPLAIN_TIMEOUT_S: Final = 3.0
"""How long that check waits for brokers."""
PIPE_WIDTH = 200
"""Width of tables in pipes and files, so that nothing is wrapped or cut off there."""
CHANGING: Final = frozenset(
    {"abort", "add", "allow", "alter", "create", "delete", "delete-records", "deny", "drain", "passwd"}
    | {"remove", "reset", "restore", "retry", "revive", "set", "upgrade"}
)
"""The last words of the commands that change a cluster."""
IN_DOUBT: Final = "the cluster may do what it was asked all the same"
"""What these say when they are interrupted."""

ClusterOption = Annotated[
    str,
    typer.Option("--cluster", "-c", envvar="RAFTLOG_CLUSTER", help="Name of the cluster.", metavar="NAME"),
]
JsonOption = Annotated[bool, typer.Option("--json", help="Print JSON instead of tables.")]


@dataclass(frozen=True, slots=True)
class Session:
    """The functions by which commands reach a cluster. Tests pass their own, as click's ``obj``.

    Args:
        connect: (cluster name) -> Log; raises NotRunning.
        start: founds or recovers a cluster on the running Ray cluster.
        shutdown: (cluster name, force) -> the directory in which the data stays; None if it is removed or
            unknown.
        plan: (cluster name, whether to begin at once) -> the replicas that will move.
        origin: (cluster name) -> whether ``start`` has founded or recovered the cluster, and where its data
            is.
        options: (cluster name) -> what it was started with; raises NotRunning.
    """

    connect: Callable[[str], Log]
    start: Callable[[StartOptions], Log]
    shutdown: Callable[[str, bool], str | None]
    plan: Callable[[str, bool], list[Any]]
    origin: Callable[[str], object] = lambda _: "runs"
    options: Callable[[str], StartOptions] | None = None


_kept: TextIO | None = None
"""The real stdout, after ``sys.stdout`` was replaced by stderr."""
_errors: TextIO | None = None
"""A copy of stderr for this command alone, after :func:`keep_terminal`."""


def session(ctx: typer.Context) -> Session:
    """Return the session of a test, or the real one.

    The real one also reserves stdout for the command (see :func:`stdout`). Otherwise a thread of Ray would
    print there that a node has died, perhaps in the middle of a line of ``--json``.
    """
    global _kept
    if isinstance(ctx.obj, Session):
        return ctx.obj
    if _kept is None:
        _kept, sys.stdout = sys.stdout, sys.stderr
    return Session(
        connect=_connect, start=_start, shutdown=_shutdown, plan=_plan, origin=_origin, options=_options
    )


def _attach() -> None:
    """Connect to the running Ray cluster, without printing the logs of actors. Never start one: it would end
    with this process, and so would the brokers."""
    from raftlog.environment import Environment

    servers = Environment.read().servers
    if servers:
        # otherwise it would start or stop brokers of another cluster, on the Ray that runs here
        shown = shown_address(servers)
        raise ConfigError(f"this command works in the Ray cluster only, and not with --servers {shown}")
    _attach_quietly()
    signal.signal(signal.SIGTERM, terminate)  # Ray's handler prints the stacks of all threads


def _attach_quietly() -> None:
    with waiting_for("Ray's libraries to load"):
        from raftlog.actors.launch import attach_ray

    attach_ray(log_to_driver=False)


def _attach_late() -> None:
    """The same from another thread than the main one, of which Ray warns: it cannot handle SIGTERM there."""
    import logging

    logging.getLogger("ray._private.worker").setLevel(logging.ERROR)
    _attach_quietly()


def log_in(servers: str | None, user: str | None) -> None:
    """Have this command log in as a user. Whatever connects reads it from the environment, from which the
    password comes, too."""
    for variable, value in (("RAFTLOG_SERVERS", servers), ("RAFTLOG_USER", user)):
        if value:
            os.environ[variable] = value


def _connect(name: str) -> Log:
    import raftlog
    from raftlog.environment import Environment

    environment = Environment.read()
    has_secret = environment.password or environment.token
    may_ask = sys.stdin.isatty() and "_RAFTLOG_COMPLETE" not in os.environ  # a shell completes words
    if environment.user and not has_secret and may_ask:
        os.environ["RAFTLOG_PASSWORD"] = typer.prompt(
            f"Password of {environment.user}", hide_input=True, err=True
        )
    if environment.servers:
        from raftlog.client.connect import warn_of_unused_name

        warn_of_unused_name(name, environment)
        return raftlog.connect(timeout=CONNECT_TIMEOUT_S)
    is_usual = not (environment.user or environment.token) and environment.transport == "streams"
    log = _connect_as_before(name) if is_usual else None
    if log is None:
        _attach()
        log = raftlog.connect(name, timeout=CONNECT_TIMEOUT_S)
        if is_usual:
            from raftlog.cli import remembered

            remembered.remember(log.bootstrap)
    return log


def _connect_as_before(name: str) -> Log | None:
    """Connect to where the cluster was the last time, without Ray. None: it is not known, or does not answer
    there."""
    from raftlog.cli import remembered
    from raftlog.client.cluster import process_client
    from raftlog.client.cluster.io_thread import io_thread
    from raftlog.client.connect import reach
    from raftlog.client.log import Log

    bootstrap = None if process_client.is_attached() else remembered.recall(name)
    if bootstrap is None:
        return None
    try:
        io_thread().call(reach(bootstrap, RECALL_TIMEOUT_S))
    except RaftlogError:
        return None
    process_client.attach = _attach_late  # all brokers may move while this command runs
    return Log(bootstrap)


def _plan(name: str, begin: bool) -> list[Any]:
    _attach()
    from raftlog.actors.launch import plan

    return plan(name, begin)


def _start(options: StartOptions) -> Log:
    from raftlog.cli import remembered
    from raftlog.client import connect as clusters

    _attach()
    with at_stake(lambda: "the cluster may be started in part; `raftlog status` tells"):
        log = clusters.start(options)
    remembered.remember(log.bootstrap)
    return log


def _origin(name: str) -> object:
    from raftlog.actors.launch import origin_of

    return origin_of(name)


def _options(name: str) -> StartOptions:
    _attach()
    from raftlog.actors.launch import options_of

    return options_of(name)


def _shutdown(name: str, force: bool) -> str | None:
    import raftlog
    from raftlog.cli import remembered

    _attach()
    from raftlog.actors.launch import data_dir_of

    data_dir = data_dir_of(name)
    with at_stake(lambda: "the cluster may shut down all the same; `raftlog status` tells"):
        raftlog.shutdown(name, force=force)
    remembered.forget(name)
    return data_dir


@contextlib.contextmanager
def connected(ctx: typer.Context, cluster: str, explain: bool = True) -> Iterator[Log]:
    """Connect to a cluster, and close the Log at the end.

    Args:
        ctx: the command's context.
        cluster: the cluster's name.
        explain: if the command takes long and the cluster is failing, print what is wrong.

    Raises:
        NotRunning: no cluster of that name answers.
    """
    log = session(ctx).connect(cluster)
    ended = threading.Event()
    if explain:
        threading.Thread(target=_explain_late, args=(log, ended), daemon=True).start()
    doubt = IN_DOUBT if ctx.info_name in CHANGING else ""
    try:
        with at_stake(lambda: doubt):
            yield log
    finally:
        ended.set()
        log.close()


def _explain_late(log: Log, ended: threading.Event) -> None:
    """If the command takes long, print once what is wrong with the cluster, if it is failing."""
    from raftlog.client.admin.health import check

    for _ in range(2):
        if ended.wait(LATE_S):
            return
        try:
            found = check(log, timeout=EXPLAIN_TIMEOUT_S)
        except RaftlogError:
            return  # the command reports it itself
        if found.state != "failing":
            return
    if not ended.is_set():
        say(f"this takes long: {found}")


def waiting_for(what: str) -> AbstractContextManager[None]:
    """If the block takes longer than three seconds, say on stderr that it waits for this."""
    from raftlog.actors import waiting

    waiting.tell = say
    return waiting.waiting_for(what)


def explain(log: Log) -> str:
    """Return what is wrong with the cluster, as ``raftlog health`` prints it."""
    from raftlog.client.admin.health import check

    try:
        found = check(log, timeout=EXPLAIN_TIMEOUT_S)
    except RaftlogError as error:
        return f"no broker answers ({error.message})"
    return "its brokers say that all is well" if found.state == "well" else str(found)


def say(text: str) -> None:
    """Print a line on stderr, for people; the command's result goes to stdout."""
    typer.echo(visible(text, lines=True), err=True)


def keep_terminal(ctx: typer.Context) -> None:
    """Reserve the terminal for this command. Ray's libraries write log lines to stderr, and the stacks of all
    threads when they are stopped, which would disturb what is drawn there.
    """
    global _errors
    if isinstance(ctx.obj, Session) or _errors is not None:
        return
    sys.stderr.flush()
    _errors = os.fdopen(os.dup(2), "w", buffering=1)
    null = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null, 2)
    os.close(null)


def stdout() -> TextIO:
    """Return the stream for the command's result. Nothing else is written to it."""
    return _kept or sys.stdout


def console(*, stderr: bool = False) -> Console:
    """Make a console on stdout or stderr. If that is not a terminal, it is so wide that nothing is cut
    off."""
    from rich.console import Console
    from rich.segment import Segment

    class Quiet(Console):
        def on_broken_pipe(self) -> None:
            raise BrokenPipeError  # QuietGroup handles it; rich would exit with 1

        def render(self, renderable: Any, options: Any = None) -> Iterator[Segment]:
            """What a terminal would obey comes from rich alone, and never from a name."""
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
    """The bytes as text that a terminal does not obey. Those that are no UTF-8 become ``\\xff``."""
    return visible(data.decode(errors="backslashreplace"), lines=True).encode()


def write_out(data: bytes) -> None:
    """Write bytes to stdout and flush. A terminal gets them as text that it does not obey.

    Raises:
        BrokenPipeError: the reader has closed the pipe.
    """
    stdout().buffer.write(for_terminal(data) if stdout().isatty() else data)
    stdout().buffer.flush()


def print_error(error: BaseException) -> None:
    """Print one red line on stderr: what happened, and what to do."""
    from raftlog.cli.advice import for_shell

    coloured(f"error: {visible(for_shell(error), lines=True)}", typer.colors.RED, _errors)


def coloured(text: str, colour: str, file: TextIO | None = None) -> None:
    """Print a line on stderr: in colour on a terminal, unless the user wants none (https://no-color.org)."""
    typer.secho(text, file=file, fg=None if os.environ.get("NO_COLOR") else colour, err=True)


def abandon_stdout() -> None:
    """Drop what is still buffered after a broken pipe, so that Python's flush at exit does not fail."""
    with contextlib.suppress(io.UnsupportedOperation, OSError, ValueError):
        null = os.open(os.devnull, os.O_WRONLY)
        os.dup2(null, stdout().fileno())
        os.close(null)


def reader_gone() -> bool:
    """Whether stdout is a pipe that nobody reads any more. ``consume --follow`` would not notice while it has
    nothing to write."""
    import select

    try:
        poll = select.poll()
        poll.register(stdout().fileno(), 0)
    except (io.UnsupportedOperation, OSError, ValueError):  # no file descriptor: a test's buffer
        return False
    return any(event & select.POLLERR for _, event in poll.poll(0))

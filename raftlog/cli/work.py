"""``raftlog work``: runs a worker that calls a user's function for each task of a queue, until it is
stopped.
"""

from __future__ import annotations

import contextlib
import importlib
import os
import signal
import sys
import traceback
from collections.abc import Iterator
from typing import TYPE_CHECKING, Annotated, Any, Final, NoReturn

import typer

from raftlog.cli.completion import complete_topic
from raftlog.cli.durations import duration_option
from raftlog.cli.interrupts import stop_watching_signals
from raftlog.cli.session import ClusterOption, connected, print_error, stdout
from raftlog.errors import ConfigError, RaftlogError, RequestTimeout

if TYPE_CHECKING:
    from raftlog.queues.sync_queue import Queue

_SETTINGS_PANEL: Final = "Settings of the queue"
_INTERRUPTED: Final = 130
_CLOSE_TIMEOUT_S: Final = 1.0


def _setting(metavar: str, text: str, *names: str) -> Any:
    return typer.Option(
        *names, metavar=metavar, help=text, rich_help_panel=_SETTINGS_PANEL, show_default=False
    )


def _duration_setting(text: str) -> Any:
    return duration_option(help=text, rich_help_panel=_SETTINGS_PANEL, show_default=False)


def work(
    ctx: typer.Context,
    function: Annotated[
        str,
        typer.Argument(
            metavar="MODULE:FUNCTION",
            help="The function that takes a task and returns its result, or a class with such a __call__ "
            "method, which is constructed once. The module may be in the current directory.",
        ),
    ],
    queue: Annotated[
        str,
        typer.Option("--queue", metavar="TOPIC", help="Name of the queue.", autocompletion=complete_topic),
    ],
    threads: Annotated[
        int | None,
        typer.Option(
            metavar="N", min=1, help="Number of tasks to run at a time. Default: 8, or 1 for a class."
        ),
    ] = None,
    stop_timeout: Annotated[
        float, duration_option(help="How long running tasks may continue after a stop signal.")
    ] = 25,
    until: Annotated[
        str | None, typer.Option(metavar="end", help="Exit once the tasks that are due now have ended.")
    ] = None,
    group: Annotated[
        str | None,
        _setting("GROUP", "The worker group. Each task goes to one worker of each group.", "--group", "-g"),
    ] = None,
    serde: Annotated[
        str | None,
        _setting("json|string|MODULE:NAME", "Serializer for tasks and results. Default: raw bytes."),
    ] = None,
    result_serde: Annotated[
        str | None,
        _setting("json|string|MODULE:NAME", "Serializer for results, if it differs from --serde."),
    ] = None,
    retries: Annotated[
        int | None,
        _setting(
            "N",
            "Count every failure, and retry a task this many times. Without it, a task gets three retries, "
            "but refused calls and the failures of code that has never worked do not count.",
        ),
    ] = None,
    retry_delay: Annotated[
        float | None,
        _duration_setting("Delay before the first retry, doubled for each further one. Default: 1s."),
    ] = None,
    time_limit: Annotated[
        float | None,
        _duration_setting("A task that runs longer than this counts as failed, and is delivered again."),
    ] = None,
    dead_letters: Annotated[
        str | None,
        _setting(
            "TOPIC", "Topic for tasks that fail permanently. Default: the queue's name followed by .dead."
        ),
    ] = None,
    order: Annotated[
        str | None,
        _setting(
            "none|key|priority",
            "With key, one task per key runs at a time. With priority, higher priorities run first.",
        ),
    ] = None,
    rate_limit: Annotated[
        str | None,
        _setting(
            "N", "Maximum number of tasks started per second, across all workers, or a rate such as 10/m."
        ),
    ] = None,
    key_rate_limit: Annotated[
        str | None, _setting("N", "Like --rate-limit, but for each key separately.")
    ] = None,
    results: Annotated[
        str | None, _setting("keep|none", "With none, results are not stored in a topic.")
    ] = None,
    cluster: ClusterOption = "default",
) -> None:
    """Call a function for each task of a queue. If the function raises, the task is retried.

    After SIGTERM or Ctrl-C, no new task starts, running tasks have --stop-timeout to finish, and the exit
    code is 0. A second Ctrl-C exits immediately with 130. Unfinished tasks go to other workers, and the
    interruption does not count as a failed attempt.

    Without any of the options from --retries to --results, the worker uses the settings that are stored with
    the queue. If you pass any of them, they and the defaults of the rest replace the stored settings, except
    that the order changes only with --order.

    The exit code is 1 if no broker has confirmed the outcomes of the last tasks, which may then run again, or
    if too many threads are hanging. With --until, it is also 1 if a signal stops the worker before the end,
    or if more than five tasks fail and none succeeds.
    """
    # The worker handles signals itself. The usual watchdog would end the process before running tasks could
    # finish.
    stop_watching_signals()
    from raftlog.config import QueueConfig
    from raftlog.queues.running import check_work

    # The options that are settings of the queue have the same names as the fields of QueueConfig.
    given = {name: ctx.params.get(name) for name in QueueConfig.model_fields}
    settings = {name: value for name, value in given.items() if value is not None}

    with contextlib.ExitStack() as stack:
        # With --until, a worker that is stopped during start-up has not done its job, so it exits with 1.
        with _ended_by_sigterm(1 if until else 0):
            settings |= _load_serdes(serde=serde, result_serde=result_serde)
            # Validate the settings before importing the user's module, which may be slow.
            QueueConfig(**settings)
            fn = _load(function)
            check_work(fn, threads, stop_timeout, until)
            _show_logs()
            log = stack.enter_context(connected(ctx, cluster, explain=False))
            tasks = log.queue(queue, **settings)

        # Let the user's function print to the real stdout.
        stack.enter_context(contextlib.redirect_stdout(stdout()))
        _work_until_stopped(tasks, fn, threads, stop_timeout, until_end=bool(until))


def _load_serdes(**paths: str | None) -> dict[str, Any]:
    """Import the serializers that the options name, and return them under the options' names."""
    return {
        name: _load(f"raftlog.serde:{path}" if path in ("json", "string") else path)
        for name, path in paths.items()
        if path is not None
    }


def _work_until_stopped(
    tasks: Queue[Any], fn: Any, threads: int | None, stop_timeout: float, *, until_end: bool
) -> None:
    """Run the worker, and end the process at once if a normal exit would hang or have the wrong code."""
    try:
        unfinished_count = tasks.work(fn, threads, stop_timeout, until="end" if until_end else None)
        if until_end and tasks.is_stopped:  # a script or a scheduler must not take the batch for complete
            _exit_immediately(tasks, 1)
        # Some tasks have outlasted --stop-timeout. A normal exit would wait for their threads.
        if unfinished_count:
            _exit_immediately(tasks, 0)
    except KeyboardInterrupt:
        _exit_immediately(tasks, _INTERRUPTED)
    except RaftlogError as error:
        # Handle only these exact classes, which ``work`` raises if too many threads are hanging, or if
        # the last outcomes were not confirmed. Exit at once then, because a hanging call may have started
        # threads for which a normal exit would wait.
        if type(error) not in (RaftlogError, RequestTimeout):
            raise
        print_error(error)
        _exit_immediately(tasks, 1)


@contextlib.contextmanager
def _ended_by_sigterm(code: int) -> Iterator[None]:
    """Exit the process with ``code`` on SIGTERM while the block runs.

    The first process of a container ignores SIGTERM unless it has a handler. Without a handler, a worker
    would miss a SIGTERM that arrives during start-up. It would then start tasks, and be killed in the middle
    of them.
    """
    previous_handler = signal.signal(signal.SIGTERM, lambda *_: sys.exit(code))
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, previous_handler or signal.SIG_DFL)


def _load(path: str) -> Any:
    """Import and return the object that ``path``, in the form ``module:name``, refers to.

    Raises:
        ConfigError: The object cannot be loaded. If importing the module raised an exception, its traceback
            is printed first.
    """
    module, _, name = path.partition(":")
    if module.endswith(".py") or not all(map(str.isidentifier, [*module.split("."), *name.split(".")])):
        raise ConfigError(
            f"expected MODULE:NAME, such as jobs.videos:render for jobs/videos.py, got {path!r}"
        )

    if os.getcwd() not in sys.path:
        sys.path.insert(0, os.getcwd())
    target = _import_module(module)

    file = getattr(target, "__file__", None) or module
    for part in name.split("."):
        if not hasattr(target, part):
            raise ConfigError(f"{file} does not define {name!r}")
        target = getattr(target, part)
    return target


def _import_module(module: str) -> Any:
    try:
        return importlib.import_module(module)
    except Exception as error:  # noqa: BLE001  user code may raise anything
        # The module or one of its parent packages may be missing, as opposed to something that it imports.
        if isinstance(error, ModuleNotFoundError) and f"{module}.".startswith(f"{error.name}."):
            raise ConfigError(
                f"cannot find module {module!r} in {os.getcwd()} or among the installed packages"
            ) from None

        # Start the traceback at the user's own code.
        trace = error.__traceback__
        while trace is not None and _is_import_machinery(trace.tb_frame.f_globals.get("__name__", "")):
            trace = trace.tb_next
        traceback.print_exception(type(error), error, trace)
        raise ConfigError(f"module {module!r} cannot be imported: {error!r}") from None


def _is_import_machinery(module: str) -> bool:
    return module == __name__ or module.partition(".")[0] == "importlib"


def _show_logs() -> None:
    """Log task failures to stderr, unless the user's module has already configured logging."""
    import logging

    from raftlog.environment import Environment
    from raftlog.telemetry.logs import configure

    if not logging.getLogger("raftlog").hasHandlers():
        environment = Environment.read()
        configure(environment.log_format, environment.log_level, None)


def _exit_immediately(queue: Queue, code: int) -> NoReturn:
    """Try briefly to close the queue, then exit the process without waiting for other threads.

    A normal exit could hang: tasks that were already handed to other workers may still be running in this
    process, or the brokers may not be responding.
    """
    import logging
    import threading

    from raftlog.client.work.gate import report_exit

    try:
        closing = threading.Thread(target=queue.close, daemon=True)
        closing.start()
        closing.join(_CLOSE_TIMEOUT_S)
        report_exit()
        logging.shutdown()
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(code)

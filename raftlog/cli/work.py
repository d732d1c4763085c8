"""``raftlog work``: runs a worker that calls a user's function for each task of a queue, until it is
stopped.
"""

from __future__ import annotations

import contextlib
import importlib
import os
import pkgutil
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
    from raftlog.cli.new_process import ProcessRenewal
    from raftlog.client.work.failure_streak import NeedsNewProcess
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
    dead_letter_on: Annotated[
        list[str] | None,
        _setting(
            "CLASS",
            "Make a task a dead letter at once if it raises this exception, such as KeyError, "
            "raftlog.errors.InvalidRecord or jobs:BadVideo. May be repeated.",
        ),
    ] = None,
    failures_max: Annotated[
        str | None,
        _setting(
            "N|none",
            "Stop after this many dead letters in a row. Default: 1,000 for those of --dead-letter-on, and "
            "100 for those of --retries.",
        ),
    ] = None,
    retries: Annotated[
        str | None,
        _setting(
            "N|none",
            "Make a task a dead letter after this many retries, even during an outage. With none, which "
            "clears a stored value, a task is retried until it succeeds.",
        ),
    ] = None,
    retry_delay: Annotated[
        float | None,
        _duration_setting(
            "Delay before the first retry, doubled for each further one. Default: a random delay, whose "
            "bound doubles from 1s to 1m."
        ),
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
    """Call a function for each task of a queue.

    A task that raises is retried until it succeeds, while the other tasks continue. It becomes a dead letter
    only through --dead-letter-on, --retries or task.fail(). When all calls have failed for a minute, the
    command starts again under the same process id, and repeats that at growing intervals.

    After SIGTERM or Ctrl-C, no new task starts, running tasks have --stop-timeout to finish, and the exit
    code is 0. A second Ctrl-C exits immediately with 130. Unfinished tasks go to other workers, and the
    interruption does not count as a failed attempt.

    The options from --retries to --results are stored with the queue, and apply to all its workers. A worker
    replaces the stored settings that it passes, and keeps the others.

    The exit code is 1 if no broker has confirmed the outcomes of the last tasks, which may then run again, if
    too many threads are hanging, or if --failures-max is reached. With --until, it is also 1 if a signal
    stops the worker before the end, or if all calls have failed for three minutes. Ten seconds suffice if no
    call has ever succeeded, no delay was requested, and --retries is not set.
    """
    # The worker handles signals itself. The usual watchdog would end the process before running tasks could
    # finish.
    stop_watching_signals()
    from raftlog.cli.new_process import ProcessRenewal
    from raftlog.config import QueueConfig
    from raftlog.queues.running import check_work

    renewal = ProcessRenewal()
    # The options that are settings of the queue have the same names as the fields of QueueConfig.
    given = {name: ctx.params.get(name) for name in QueueConfig.model_fields}
    settings = {name: value for name, value in given.items() if value not in (None, ())}
    settings |= _parse_limits(retries=retries, failures_max=failures_max)

    with contextlib.ExitStack() as stack:
        # With --until, a worker that is stopped during start-up has not done its job, so it exits with 1.
        with _ended_by_sigterm(1 if until else 0):
            renewal.accept_sigterm()
            try:
                settings |= _load_serdes(serde=serde, result_serde=result_serde)
                settings["dead_letter_on"] = tuple(map(_load_exception_class, dead_letter_on or ()))
                # Validate the settings before importing the user's module, which may be slow.
                QueueConfig(**settings)
                fn = _load(function)
                check_work(fn, threads, stop_timeout, until)
                _show_logs()
                log = stack.enter_context(connected(ctx, cluster, explain=False))
                tasks = log.queue(queue, **settings)
            except RaftlogError as error:
                renewal.retry_start(error, until_end=bool(until))
                raise

        # Let the user's function print to the real stdout.
        stack.enter_context(contextlib.redirect_stdout(stdout()))
        _work_until_stopped(tasks, fn, threads, stop_timeout, renewal, until_end=bool(until))


def _parse_limits(**texts: str | None) -> dict[str, int | None]:
    """Parse the options that take a number or "none", and return those that were given."""
    limits: dict[str, int | None] = {}
    for name, text in texts.items():
        if text is not None:
            try:
                limits[name] = None if text.lower() == "none" else int(text)
            except ValueError:
                option = f"--{name.replace('_', '-')}"
                raise typer.BadParameter(f"{option} must be an integer or none, got {text!r}") from None
    return limits


def _load_exception_class(path: str) -> type[BaseException]:
    """Return the exception class with a builtin's name, a dotted path or a path of the form MODULE:NAME."""
    if ":" in path:
        kind = _load(path)
    else:
        _search_current_directory()
        try:
            kind = pkgutil.resolve_name(path if "." in path else f"builtins.{path}")
        except Exception as error:  # noqa: BLE001  importing user code may raise anything
            raise ConfigError(
                f"--dead-letter-on cannot find {path!r}: {error}",
                hint="name the module of a class that is not built in, as in jobs.BadVideo",
            ) from None
    if not (isinstance(kind, type) and issubclass(kind, BaseException)):
        raise ConfigError(f"--dead-letter-on needs an exception class, but {path!r} is {kind!r}")
    return kind


def _load_serdes(**paths: str | None) -> dict[str, Any]:
    """Import the serializers that the options name, and return them under the options' names."""
    return {
        name: _load(f"raftlog.serde:{path}" if path in ("json", "string") else path)
        for name, path in paths.items()
        if path is not None
    }


def _work_until_stopped(
    tasks: Queue[Any],
    fn: Any,
    threads: int | None,
    stop_timeout: float,
    renewal: ProcessRenewal,
    *,
    until_end: bool,
) -> None:
    """Run the worker, and end the process at once if a normal exit would hang or have the wrong code."""
    from raftlog.client.work.failure_streak import NeedsNewProcess

    failures = tasks._core.context.failures
    failures.gets_new_process = renewal.is_possible
    if (history := renewal.history) is not None:
        failures.resume(history)

    try:
        unfinished_count = tasks.work(fn, threads, stop_timeout, until="end" if until_end else None)
        if until_end and tasks.is_stopped:  # a script or a scheduler must not take the batch for complete
            _exit_immediately(tasks, 1)
        # Some tasks have outlasted --stop-timeout. A normal exit would wait for their threads.
        if unfinished_count:
            _exit_immediately(tasks, 0)
    except KeyboardInterrupt:
        _exit_immediately(tasks, _INTERRUPTED)
    except NeedsNewProcess as error:
        _continue_in_new_process(tasks, error, renewal, stopped_code=1 if until_end else 0)
    except RaftlogError as error:
        # Handle only these exact classes, which ``work`` raises if too many threads are hanging, or if
        # the last outcomes were not confirmed. Exit at once then, because a hanging call may have started
        # threads for which a normal exit would wait.
        if type(error) not in (RaftlogError, RequestTimeout):
            raise
        print_error(error)
        _exit_immediately(tasks, 1)
    except Exception as error:  # The constructor of the user's class has failed.
        with _ended_by_sigterm(1 if until_end else 0):
            if not _is_stopped_for_good(tasks):
                renewal.retry_start(error, until_end=until_end)
        raise


def _continue_in_new_process(
    tasks: Queue[Any], error: NeedsNewProcess, renewal: ProcessRenewal, *, stopped_code: int
) -> NoReturn:
    """Replace the process of a broken worker, unless SIGTERM has arrived while the worker was ending."""
    import logging

    import msgspec

    from raftlog.client.work.failure_streak import StreakHistory

    with _ended_by_sigterm(stopped_code):
        if _is_stopped_for_good(tasks):
            _exit_immediately(tasks, stopped_code)
        logging.getLogger("raftlog.client").warning("%s", error.message)
        _close_briefly(tasks)
        renewal.replace(msgspec.convert(error.details["history"], StreakHistory))


def _is_stopped_for_good(tasks: Queue[Any]) -> bool:
    """Return whether SIGTERM has stopped the queue. The end of ``work`` stops it only until it is resumed."""
    tasks._core.resume()
    return tasks.is_stopped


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

    _search_current_directory()
    target = _import_module(module)

    file = getattr(target, "__file__", None) or module
    for part in name.split("."):
        if not hasattr(target, part):
            raise ConfigError(f"{file} does not define {name!r}")
        target = getattr(target, part)
    return target


def _search_current_directory() -> None:
    if os.getcwd() not in sys.path:
        sys.path.insert(0, os.getcwd())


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

    from raftlog.config.environment import Environment
    from raftlog.telemetry.logs import configure

    if not logging.getLogger("raftlog").hasHandlers():
        environment = Environment.read()
        configure(environment.log_format, environment.log_level, None)


def _close_briefly(queue: Queue) -> None:
    """Close the queue, but do not wait long for brokers that are not responding."""
    import threading

    closing = threading.Thread(target=queue.close, daemon=True)
    closing.start()
    closing.join(_CLOSE_TIMEOUT_S)


def _exit_immediately(queue: Queue, code: int) -> NoReturn:
    """Try briefly to close the queue, then exit the process without waiting for other threads.

    A normal exit could hang: tasks that were already handed to other workers may still be running in this
    process, or the brokers may not be responding.
    """
    import logging

    from raftlog.client.work.gate import report_exit

    try:
        _close_briefly(queue)
        report_exit()
        logging.shutdown()
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(code)

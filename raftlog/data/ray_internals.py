"""Wraps raftlog's uses of Ray Data's private API: a Dataset's logical plan, and the ids of its executions.

Any Ray release may change this API. An unnoticed change could lose or repeat records, so every function here
raises an error instead of guessing.
"""

import inspect
import logging
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial, wraps
from importlib import import_module
from typing import Any

import ray
import ray.data

from raftlog.errors import ConfigError


def unsupported_ray(purpose: str, problem: object) -> ConfigError:
    """Return the error for a Ray release whose private API is not what raftlog expects."""
    return ConfigError(
        f"raftlog uses a private API of Ray Data to {purpose}, and Ray {ray.__version__} has changed that "
        f"API ({problem})",
        hint="upgrade raftlog, or install a Ray release that this raftlog was tested with",
    )


@contextmanager
def using_private_api(purpose: str) -> Iterator[None]:
    """Turn a missing module or attribute of Ray into a ConfigError that says what to do."""
    try:
        yield
    except (AttributeError, ImportError) as error:
        raise unsupported_ray(purpose, error) from error


def _is_operator(operator: Any, class_name: str) -> bool:
    """Return whether a logical operator is of this class. Raise ConfigError if Ray has no such class."""
    with using_private_api("examine the steps of a Dataset"):
        operator_class = getattr(import_module("ray.data._internal.logical.operators"), class_name)
    return isinstance(operator, operator_class)


def operators_of(ds: ray.data.Dataset) -> list[Any]:
    """Return all operators of a Dataset's logical plan, beginning with the last one."""
    if not hasattr(ds, "write_datasink"):
        raise TypeError(f"expected a ray.data.Dataset, got {type(ds).__name__}")
    with using_private_api("find the topics that a Dataset reads"):
        return list(_with_inputs(ds._logical_plan.dag))


def materialized_task_ids(ds: ray.data.Dataset) -> set[str]:
    """Return the ids of the tasks that made the blocks of a Dataset's materialized inputs, if it has any."""
    inputs = [operator for operator in operators_of(ds) if _is_operator(operator, "InputData")]
    with using_private_api("find the materialized blocks of a Dataset"):
        refs = (ref for operator in inputs for bundle in operator.input_data for ref in bundle.block_refs)
        return {ref.task_id().hex() for ref in refs}


def _with_inputs(operator: Any) -> Iterator[Any]:
    yield operator
    for dependency in operator.input_dependencies:
        yield from _with_inputs(dependency)


def passes_numpy(operator: Any) -> bool:
    """Return whether an operator gives its rows to a user's function as NumPy arrays."""
    if _is_operator(operator, "MapBatches"):
        with using_private_api("find the batch format of map_batches"):
            return operator.batch_format in ("default", "numpy")
    return hasattr(operator, "fn") and getattr(operator, "batch_format", None) in ("default", "numpy")


def limited_reads(ds: ray.data.Dataset) -> Iterator[tuple[Any, int]]:
    """Yield the datasources that a ``limit`` may stop early, each with the number of rows that it certainly
    gets to read.

    A limit after a sort, a shuffle or an aggregation does not count, because those consider every row.
    """
    for operator in operators_of(ds):
        if not _is_operator(operator, "Limit"):
            continue
        with using_private_api("find the reads that limit() shortens"):
            for read in _streaming_inputs(operator):
                if hasattr(read, "datasource"):
                    # A transformation between the two may turn one row into many.
                    is_next = read is operator.input_dependencies[0]
                    yield read.datasource, getattr(operator, "limit", 0) if is_next else 0


def ends_with_limit(ds: ray.data.Dataset) -> bool:
    """Return whether the last step of a Dataset is a ``limit``, as it is inside ``take`` and ``show``."""
    return _is_operator(operators_of(ds)[0], "Limit")


def _streaming_inputs(operator: Any) -> Iterator[Any]:
    yield operator
    is_all_to_all = _is_operator(operator, "AbstractAllToAll")
    only_moves_rows = _is_operator(operator, "Repartition") and not getattr(operator, "keys", None)
    if only_moves_rows or not is_all_to_all:
        for dependency in operator.input_dependencies:
            yield from _streaming_inputs(dependency)


def datasources_of(ds: ray.data.Dataset) -> list[Any]:
    """Return the datasources that a Dataset reads."""
    found = (getattr(operator, "datasource", None) for operator in _with_inputs(ds._logical_plan.dag))
    return [datasource for datasource in found if datasource is not None]


def functions_of(ds: ray.data.Dataset) -> list[Any]:
    """Return the program's functions in a Dataset's plan, except those of filters, which do no work."""
    return [
        operator.fn
        for operator in operators_of(ds)
        if getattr(operator, "fn", None) is not None and not _is_operator(operator, "Filter")
    ]


def observe_datasets(
    on_created: Callable[[ray.data.Dataset], None],
    on_started: Callable[[ray.data.Dataset], Callable[[], None]],
    on_iterated: Callable[[ray.data.Dataset, Iterable[Any]], Iterator[Any]],
) -> None:
    """Patch Ray Data to report this process's new Datasets, runs and iterations. Call this at most once.

    Args:
        on_started: Is called before a Dataset runs. It returns a function, which is called on another thread
            if all operators of that run complete.
        on_iterated: Is called when a loop over a Dataset's rows or batches begins. It takes Ray's batches,
            and returns the iterator that the loop gets instead.

    Raises:
        ConfigError: Ray has changed its private API. Nothing is observed.
    """
    with using_private_api("find out whether a batch of a stream has run"):
        executor_class = import_module("ray.data._internal.execution.streaming_executor").StreamingExecutor
        dataset: Any = ray.data.Dataset
        initialize = dataset.__init__
        execute = dataset._execute_dag
        step = executor_class._scheduling_loop_step
        iterator_class = import_module("ray.data._internal.iterator.iterator_impl").DataIteratorImpl
        iterate = iterator_class._iter_batches
        iterable_class = import_module("ray.data.iterator")._IterableFromIterator

    @wraps(initialize)
    def initialize_and_report(self: Any, *args: Any, **kwargs: Any) -> None:
        initialize(self, *args, **kwargs)
        on_created(self)

    @wraps(execute)
    def report_and_execute(self: Any, executor: Any, *args: Any, **kwargs: Any) -> Any:
        executor.raftlog_on_completed = on_started(self)
        return execute(self, executor, *args, **kwargs)

    # Ray's public callback ``after_execution_succeeds`` would not do, because Ray also calls it for a run
    # that was abandoned. A step returns False only when every operator has completed.
    @wraps(step)
    def step_and_report(self: Any, *args: Any, **kwargs: Any) -> Any:
        has_work = step(self, *args, **kwargs)
        if has_work is False and (on_completed := vars(self).pop("raftlog_on_completed", None)):
            on_completed()
        return has_work

    @wraps(iterate)
    def iterate_and_report(self: Any, *args: Any, **kwargs: Any) -> Any:
        return iterable_class(partial(on_iterated, self._base_dataset, iterate(self, *args, **kwargs)))

    iterator_class._iter_batches = iterate_and_report
    dataset.__init__ = initialize_and_report
    dataset._execute_dag = report_and_execute
    executor_class._scheduling_loop_step = step_and_report


def intercept_runs(
    prefix: str,
    is_selected: Callable[[Any, list[Any]], bool],
    take_id: Callable[[], str],
    release_id: Callable[[str], None],
    is_logged: Callable[[Any], bool],
) -> None:
    """Patch Ray Data so that executions of selected Datasets reuse their ids, and skip Ray's statistics
    actor.

    Call this at most once in a process.

    Args:
        prefix: The beginning of all ids that ``take_id`` returns.
        is_selected: Takes a Dataset's context and datasources, and returns whether the patch applies to it.
        take_id: Returns the id for an execution that is starting.
        release_id: Is called with that id when the execution has ended, possibly by the garbage collector.
        is_logged: Returns whether a log record is written to Ray Data's log files.

    Raises:
        ConfigError: Ray has changed its private API. Nothing was intercepted.
    """
    purpose = "keep Ray from accumulating metrics and log files for every batch of a stream"
    with using_private_api(purpose):
        executor = import_module("ray.data._internal.execution.streaming_executor").StreamingExecutor
        statistics = import_module("ray.data._internal.stats")._StatsManager
        log_file = import_module("ray.data._internal.logging").SessionFileHandler
        dataset: Any = ray.data.Dataset
        get_id = dataset.get_dataset_id
        initialize = executor.__init__
        shutdown = executor.shutdown
        reports = {name: getattr(statistics, name) for name in _REPORTS}

    if list(inspect.signature(initialize).parameters)[1:3] != ["data_context", "dataset_id"]:
        raise unsupported_ray(purpose, "StreamingExecutor takes other arguments")
    if not all("dataset_tag" in inspect.signature(report).parameters for report in reports.values()):
        raise unsupported_ray(purpose, "_StatsManager takes other arguments")

    # The patch has three steps. A selected Dataset marks its id with the prefix, the executor replaces a
    # marked id with one from ``take_id``, and its shutdown releases that id.
    @wraps(get_id)
    def get_marked_id(self: Any) -> str:
        given: str = get_id(self)
        return prefix + given if is_selected(self._context, datasources_of(self)) else given

    @wraps(initialize)
    def initialize_with_id(
        self: Any, data_context: Any, dataset_id: str = "unknown_dataset", *args: Any, **kwargs: Any
    ) -> None:
        if dataset_id.startswith(prefix):
            dataset_id = self.raftlog_id = take_id()
        initialize(self, data_context, dataset_id, *args, **kwargs)

    @wraps(shutdown)
    def shutdown_and_release(self: Any, *args: Any, **kwargs: Any) -> None:
        # The id that this execution took in ``initialize_with_id`` must be released exactly once. Ray calls
        # ``shutdown`` several times and from several threads, so pop the id: only the first call gets it.
        taken = vars(self).pop("raftlog_id", None)
        try:
            shutdown(self, *args, **kwargs)
        finally:
            if taken is not None:
                release_id(taken)

    dataset.get_dataset_id = get_marked_id
    executor.__init__ = initialize_with_id
    executor.shutdown = shutdown_and_release
    for name, report in reports.items():
        setattr(statistics, name, staticmethod(_skip_for_prefix(prefix, report)))

    original_filter = log_file.filter
    log_file.filter = lambda self, record: is_logged(record) and original_filter(self, record)


_REPORTS = ("register_dataset_to_stats_actor", "update_execution_metrics", "update_iteration_metrics")
"""The functions through which Ray Data sends the metrics of a Dataset to its statistics actor."""


def _skip_for_prefix(prefix: str, report: Callable[..., None]) -> Callable[..., None]:
    signature = inspect.signature(report)

    @wraps(report)
    def report_others(*args: Any, **kwargs: Any) -> None:
        if not str(signature.bind(*args, **kwargs).arguments["dataset_tag"]).startswith(prefix):
            report(*args, **kwargs)

    return report_others


def share_remote_definitions() -> None:
    """Patch Ray Data to reuse its remote functions and actor classes.

    By default, Ray Data defines them again for every execution of a Dataset, and Ray never frees the
    definitions.

    Call this at most once in a process. It applies to all Datasets, and does not change what they do.

    Raises:
        ConfigError: Ray has changed its private API. Nothing was changed.
    """
    with using_private_api("keep Ray from accumulating code for every batch of a stream"):
        map_operator: Any = import_module("ray.data._internal.execution.operators.task_pool_map_operator")
        autoscaling: Any = import_module(_AUTOSCALING)
        usage: Any = import_module("ray.data._internal.usage.collector")
        define_function = map_operator.cached_remote_fn
        create_usage_actor = usage.get_or_create_usage_collection_actor
        create_coordinator = autoscaling.get_or_create_autoscaling_coordinator

    def define_shared_function(function: Any, **options: Any) -> Any:
        # Each operator has its own labels, which would make Ray define a new function. Define the function
        # without them, and add them to each call instead.
        labels = options.pop("_labels", None)
        shared = define_function(function, **options)
        return shared if labels is None else _LabelledFunction(shared, labels)

    def find_coordinator() -> Any:
        actor = _find_actor("AutoscalingCoordinator", create_coordinator)
        # Ray's autoscaling coordinator logs debug messages for every Dataset execution, to a file that is
        # never rotated. Turn those messages off. Do so on every lookup of the actor, because a restart resets
        # its log level.
        actor.__ray_call__.remote(lambda _: logging.getLogger(_AUTOSCALING).setLevel(logging.INFO))
        return actor

    map_operator.cached_remote_fn = define_shared_function
    autoscaling.get_or_create_autoscaling_coordinator = find_coordinator
    # Ray Data calls this actor twice in every execution of a Dataset, unless the user has disabled usage
    # statistics.
    usage.get_or_create_usage_collection_actor = partial(
        _find_actor, "DataUsageCollectionActor", create_usage_actor
    )


def _find_actor(name: str, create: Callable[[], Any]) -> Any:
    """Return one of Ray Data's named actors, and call ``create`` only if it does not exist yet."""
    try:
        return ray.get_actor(name, namespace=name)
    except ValueError:
        return create()


_AUTOSCALING = "ray.data._internal.cluster_autoscaler.default_autoscaling_coordinator"


@dataclass(frozen=True, slots=True)
class _LabelledFunction:
    """Wraps a shared Ray remote function, and adds one operator's labels to each call.

    Without this wrapper, Ray Data defines a new remote function for every map operator, only to label the
    tasks with the operator's id. The driver, the GCS and every worker keep all those functions until the job
    ends.
    """

    function: Any
    labels: dict[str, str]

    def options(self, **options: Any) -> Any:
        return self.function.options(**{"_labels": self.labels, **options})

    def remote(self, *args: Any, **kwargs: Any) -> Any:
        return self.options().remote(*args, **kwargs)

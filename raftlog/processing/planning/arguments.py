"""Validates the arguments of ``log.process``. All conflicts between settings are found here, before any
worker starts.
"""

import inspect
import logging
import uuid
from collections.abc import Mapping, Sequence
from typing import Any, Final

from raftlog.client.work import gate
from raftlog.client.work.failure_streak import EXHAUSTED_FAILURES_MAX
from raftlog.client.work.work import Work
from raftlog.config import ConsumerConfig, ProcessConfig
from raftlog.errors import ConfigError, WorkerDied
from raftlog.model.pipeline_layout import pipeline_of_stage
from raftlog.processing.calling.caller import check_signature, is_async, is_callable_class
from raftlog.processing.calling.regroup_functions import CopyRecord
from raftlog.processing.engine.operator import Operator
from raftlog.processing.joins.operators import Join
from raftlog.processing.windows.named_windows import BATCH_RECORDS, NamedWindows
from raftlog.processing.windows.window_operators import FixedWindows, Window
from raftlog.util.names import validate_topic_name

log = logging.getLogger("raftlog.client")

_BREAKABLE_FAILURES_MAX: Final = 10
"""The default of ``failures_max`` with ``retries``, for a worker that holds something which can break."""

_TASK_CONSUMER_SETTINGS: Final[tuple[dict[str, str], ...]] = ({}, {"auto_offset_reset": "earliest"})
_RESERVED: Final = frozenset(
    {"group", "assign", "semantics", "transactional_id", "transaction_timeout_ms", "auto_commit"}
    | {"on_assigned", "on_revoked", "on_lost", "key_serializer"}
)
"""The settings of the consumer and the producer that a worker must control."""


def describe_work(
    source: str | Sequence[str],
    sink: str | None,
    group: str,
    fn: object,
    until: str | None,
    settings: Mapping[str, Any],
    *,
    actors: tuple[int, int] | None = None,
    is_autoscaled: bool = False,
) -> Work:
    """Validate the arguments of ``log.process``, and return them as a :class:`Work`.

    Args:
        actors: the result of :func:`actor_range`.
        is_autoscaled: whether ``workers`` is a pair.

    Raises:
        ConfigError, InvalidTopic.
    """
    if until not in (None, "end", "drain"):
        raise ConfigError(f"until must be None, 'end' or 'drain', got {until!r}")
    if not isinstance(group, str) or not group:
        raise ConfigError(f"group must be a non-empty string, got {group!r}")

    topics = _checked_sources(source, sink, group, until)

    given = ProcessConfig._given_in(settings)
    config = _config_for(fn, given)
    _check_function(fn, config)

    # The name is the worker's transactional id.
    name = config.transactional_id or f"{(pipeline_of_stage(group) or group)[:200]}-{uuid.uuid4().hex}"

    work = Work(
        source=topics,
        sink=sink,
        group=group,
        config=config,
        name=name,
        until_end=until is not None,
        drains=until == "drain",
        exhausted_max=_exhausted_max(fn, config, is_autoscaled=is_autoscaled),
        finds_crashes=_finds_crashes(fn, config, has_actors=actors is not None),
        lateness_ms=None if config.event_time is None else config.event_time.lateness_ms,
        silence_bound=_silence_bound(fn, config),
    )

    _check_client_settings(config)
    _check_order(work)
    _check_stateful(fn, work, actors)
    if isinstance(fn, Operator):
        fn.check(work)

    # Building the two client configurations validates their settings.
    work.consumer_config()
    work.producer_config()
    return work


def _checked_sources(
    source: str | Sequence[str], sink: str | None, group: str, until: str | None
) -> tuple[str, ...]:
    """Validate the topic names and return the sources. Warn if the group would feed itself for ever."""
    topics = (source,) if isinstance(source, str) else tuple(source)
    _check_topic_names(topics, sink)
    if sink in topics and until is None:
        log.warning(
            "group %s: the sink %r is also a source, so the group will process its own outputs", group, sink
        )
    return topics


def _check_topic_names(sources: Sequence[str], sink: str | None) -> None:
    for topic in sources:
        validate_topic_name(topic)
    if sink is not None:
        validate_topic_name(sink)


def _has_costly_calls(fn: object, config: ProcessConfig) -> bool:
    """Return whether the function is a class, takes batches or runs on several threads, as models do."""
    return is_callable_class(fn) or config.batch_size is not None or config.threads > 1


def _exhausted_max(fn: object, config: ProcessConfig, *, is_autoscaled: bool) -> int | None:
    """Return the default of ``failures_max`` for records that have used up their retries."""
    if is_autoscaled or config.is_stateful or _has_costly_calls(fn, config):
        return _BREAKABLE_FAILURES_MAX
    # At-most-once has committed a batch before its calls, so a stop would lose the rest of that batch.
    return None if config.retries is None else EXHAUSTED_FAILURES_MAX


def _finds_crashes(fn: object, config: ProcessConfig, *, has_actors: bool) -> bool:
    """Return whether the workers look for records that kill the process, which costs commits at the start."""
    if config.semantics == "at-most-once":  # No record is tried after a crash.
        return False
    is_asked_for = config.failures_max is not None or issubclass(WorkerDied, config.dead_letter_on)
    is_restarted = has_actors or gate.is_deployed()
    return is_restarted or is_asked_for or _has_costly_calls(fn, config)


def _config_for(fn: object, given: Mapping[str, Any]) -> ProcessConfig:
    """Return the settings that the user has given, completed by the defaults that depend on ``fn``."""
    settings = given
    if isinstance(fn, Window | Operator):
        settings = _with_operator_state(settings, fn)
    config = ProcessConfig(**settings)

    # These operators process many records at once, so they get larger batches.
    is_regroup_by_fields = isinstance(fn, CopyRecord) and bool(fn.fields)
    processes_in_bulk = isinstance(fn, NamedWindows | Join) or (is_regroup_by_fields and config.is_stateful)
    if processes_in_bulk and "batch_records" not in given:
        config = _with_default_batch_records(config, BATCH_RECORDS)
    elif config.batch_size is not None and "batch_records" not in given:
        config = _with_default_batch_records(config, config.batch_records)
    return config


def _with_operator_state(settings: Mapping[str, Any], fn: Window | Operator) -> dict[str, Any]:
    """Add the state that a window or a join brings, or raise ConfigError if the settings do not suit it."""
    if settings.get("event_time") is None or settings.get("state") is not None:
        raise ConfigError(
            'a window or a join requires event_time, such as raftlog.EventTime(lateness="10s"), and '
            "brings its own state, so state= cannot be passed"
        )
    return {**settings, "state": fn.state}


def _with_default_batch_records(config: ProcessConfig, batch_records: int) -> ProcessConfig:
    config = config.model_copy(update={"batch_records": batch_records})
    # ``model_copy`` marks ``batch_records`` as set by the user, although we have only changed its
    # default. Remove the mark, because it would stop the worker from combining several batches into one
    # transaction.
    config.model_fields_set.discard("batch_records")
    return config


def _silence_bound(fn: object, config: ProcessConfig) -> tuple[int, int, str | None, int] | None:
    # A later stage may have windows of its own, which a forwarded watermark has to close too.
    if (
        isinstance(fn, FixedWindows)
        and fn.grid.is_tumbling
        and config.event_time
        and not config.event_time.forward
    ):
        return fn.grid.size_ms, fn.grid.offset_ms, fn.grid.zone, 0
    return None


def actor_range(workers: Any) -> tuple[int, int] | None:
    """Return the minimum and maximum number of actors, or None if the worker runs in the caller's process.

    Raises:
        ConfigError: ``workers`` is neither an integer nor a valid (min, max) pair.
    """
    if isinstance(workers, tuple | list):
        if len(workers) == 2 and all(map(_is_integer, workers)):
            minimum, maximum = map(int, workers)
            if maximum > 0 and 0 <= minimum <= maximum:
                return minimum, maximum
        raise ConfigError(
            f"workers=(min, max) must be two integers with 0 <= min <= max and max >= 1, got {workers!r}"
        )
    if not _is_integer(workers):
        raise ConfigError(f"workers must be a positive integer, got {workers!r}")
    if workers < 1:
        log.warning("workers=%d is below 1; running one worker in this process", workers)
    return (int(workers), int(workers)) if workers > 1 else None


def warn_if_actor_options(work: Work) -> None:
    """Warn that ``actor_options`` has no effect on a worker in the caller's process."""
    if work.config.actor_options:
        log.warning(
            "group %s: actor_options=%r is ignored, because this worker runs in the calling process: pass "
            "workers=(1, 1) to raftlog.Log.process to run it as a Ray actor",
            work.group,
            work.config.actor_options,
        )


def _is_integer(value: object) -> bool:
    return hasattr(value, "__index__") and not isinstance(value, bool)


def _check_client_settings(config: ProcessConfig) -> None:
    """Raise ConfigError if the consumer or producer settings include one that ``log.process`` must
    control.
    """
    for name in (*config.consumer, *config.producer):
        field = name.replace(".", "_")
        if field in ("value_serializer", "value_deserializer"):
            raise ConfigError(
                f"{name} cannot be passed in the consumer or producer settings, because log.process sets it "
                f"itself: pass {field}= to log.process"
            )
        if field in _RESERVED:
            raise ConfigError(
                f"{name} cannot be passed in the consumer or producer settings, because log.process sets it "
                "itself"
            )

    # Programs that come from Kafka often turn this off, which is what log.process does anyway.
    if str(config.consumer.get("enable.auto.commit", False)).lower() not in ("false", "0"):
        raise ConfigError(
            "enable.auto.commit cannot be turned on in the consumer settings, because log.process commits "
            "the offsets itself"
        )


def _check_order(work: Work) -> None:
    config = work.config
    if config.is_stateful and (config.semantics != "exactly-once" or config.order != "partition"):
        raise ConfigError(
            "state and event_time require semantics='exactly-once' and order='partition', got "
            f"{config.semantics!r} and {config.order!r}"
        )
    if config.order != "partition":
        if len(work.source) != 1 or ConsumerConfig._given_in(config.consumer) not in _TASK_CONSUMER_SETTINGS:
            raise ConfigError(
                f"order={config.order!r} processes records as tasks, so it requires exactly one source "
                "topic, and accepts no consumer settings except auto_offset_reset='earliest'"
            )
        work.queue_config()


def _check_stateful(fn: object, work: Work, actors: tuple[int, int] | None) -> None:
    """Raise ConfigError if ``state`` or ``event_time`` conflicts with the other arguments of ``log.process``.

    ``actors`` is the minimum and maximum number of Ray actors, or None if the worker runs in the caller's
    process.
    """
    config = work.config
    _check_event_time(work)

    if not config.is_stateful:
        return
    if config.batch_size is not None or config.threads > 1:
        raise ConfigError(
            "state and event_time cannot be combined with batch_size or threads: use two stages, with a "
            "topic between them"
        )
    if actors is not None and min(actors) == 0:
        raise ConfigError(
            f"state and event_time need a worker to fire timers, so min must be above 0, got {actors!r}"
        )
    if isinstance(fn, Window) and config.value_serializer is not None:
        raise ConfigError("a window writes its results as JSON, so value_serializer cannot be passed")
    if is_async(fn) or (config.state is not None and is_async(config.state.on_timer)):
        raise ConfigError(
            "state and event_time require regular functions: make async calls in a separate log.process "
            "without event_time, with a topic between them"
        )

    _check_join_sources(work)


def _check_event_time(work: Work) -> None:
    """Raise ConfigError if a drain has no event time, or if forwarded watermarks have no sink."""
    event_time = work.config.event_time
    if work.drains and event_time is None:
        raise ConfigError("until='drain' closes windows, so it requires event_time: use until='end'")
    if event_time is not None and event_time.forward and work.sink is None:
        raise ConfigError("EventTime(forward=True) writes watermarks to the sink, but no sink is set")


def _check_join_sources(work: Work) -> None:
    """Raise ConfigError unless the sources are distinct, and each worker gets the same partitions of all."""
    if len(set(work.source)) < len(work.source):
        raise ConfigError(f"the sources of a join must be different topics, got {work.source!r}")
    consumer = work.consumer_config()
    # Only the range assignor gives the same partition of every source to the same worker.
    if len(work.source) > 1 and "assignor" in consumer.model_fields_set and consumer.assignor != "range":
        raise ConfigError(f"a join needs the 'range' assignor, got {consumer.assignor!r}")


def _check_function(fn: Any, config: ProcessConfig) -> None:
    """Reject an ``fn`` that has the wrong signature, since it would fail for every record."""
    if not callable(fn):
        raise ConfigError(f"fn must be callable, got {fn!r}")

    expected = "one record" if config.batch_size is None else "a list of records"
    # Only the number of arguments is checked, so None stands in for each.
    arguments: list[None] = [None]
    if config.state is not None:
        expected = "a record and its state"
        arguments = [None, None]
        if (on_timer := config.state.on_timer) is not None:
            check_signature(
                on_timer, arguments, {}, f"on_timer={on_timer!r} cannot be called with a key and its state"
            )

    args = config.fn_constructor_args
    kwargs = config.fn_constructor_kwargs
    if is_callable_class(fn):
        problem = f"fn={fn!r} cannot be constructed from fn_constructor_args and fn_constructor_kwargs"
        check_signature(fn, args, kwargs, problem)
        method = inspect.getattr_static(fn, "__call__")
        if inspect.isfunction(method):
            # The first None stands for ``self``.
            check_signature(method, [None, *arguments], {}, f"fn={fn!r} cannot be called with {expected}")
    elif args or kwargs:
        raise ConfigError(
            "fn_constructor_args and fn_constructor_kwargs require fn to be a class that defines __call__, "
            f"got {fn!r}"
        )
    else:
        check_signature(fn, arguments, {}, f"fn={fn!r} cannot be called with {expected}")

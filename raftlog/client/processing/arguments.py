"""Validates the arguments of ``log.process``."""

from __future__ import annotations

import inspect
import logging
import uuid
from collections.abc import Mapping, Sequence
from typing import Any

from raftlog.client.processing.caller import is_callable_class
from raftlog.client.processing.work import Work
from raftlog.config import FAILURES_MAX, ProcessConfig
from raftlog.errors import ConfigError
from raftlog.util.names import validate_topic_name

log = logging.getLogger("raftlog.client")


def describe_work(
    source: str | Sequence[str],
    sink: str | None,
    group: str,
    fn: object,
    until: str | None,
    settings: Mapping[str, Any],
    *,
    is_autoscaled: bool = False,
) -> Work:
    """Validate the arguments of ``log.process``, and return them as a :class:`Work`.

    Raises:
        ConfigError, InvalidTopic.
    """
    if until not in (None, "end"):
        raise ConfigError(f"until must be None or 'end', got {until!r}")
    if not isinstance(group, str) or not group:
        raise ConfigError(f"group must be a non-empty string, got {group!r}")
    topics = (source,) if isinstance(source, str) else tuple(source)
    for topic in (*topics, *(() if sink is None else (sink,))):
        validate_topic_name(topic)
    if sink in topics and until is None:
        log.warning(
            "group %s: the sink %r is also a source, so the group will process its own outputs", group, sink
        )
    if (is_autoscaled or is_callable_class(fn)) and "failures_max" not in ProcessConfig.names_of(settings):
        settings = {**settings, "failures_max": FAILURES_MAX}
    config = ProcessConfig(**settings)
    _check_function(fn, config)
    name = config.transactional_id or f"{group[:200]}-{uuid.uuid4().hex}"
    work = Work(topics, sink, group, config, name, until == "end")
    work.consumer_config()
    work.producer_config()
    return work


def actor_range(workers: Any) -> tuple[int, int] | None:
    """Return the minimum and maximum number of actors, or None if the worker runs in the caller's process.

    Raises:
        ConfigError: ``workers`` is neither an integer nor a valid (min, max) pair.
    """
    if isinstance(workers, tuple | list):
        if len(workers) == 2 and all(map(_is_integer, workers)):
            minimum, maximum = map(int, workers)
            if 0 <= minimum <= maximum > 0:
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


def _check_function(fn: Any, config: ProcessConfig) -> None:
    """Reject an ``fn`` that has the wrong signature, since it would fail for every record."""
    if not callable(fn):
        raise ConfigError(f"fn must be callable, got {fn!r}")
    expected = "one record" if config.batch_size is None else "a list of records"
    arguments: list[None] = [None]
    args, kwargs = config.fn_constructor_args, config.fn_constructor_kwargs
    if is_callable_class(fn):
        problem = f"fn={fn!r} cannot be constructed from fn_constructor_args and fn_constructor_kwargs"
        _check_signature(fn, args, kwargs, problem)
        method = inspect.getattr_static(fn, "__call__")
        if inspect.isfunction(method):
            _check_signature(method, [None, *arguments], {}, f"fn={fn!r} cannot be called with {expected}")
    elif args or kwargs:
        raise ConfigError(
            "fn_constructor_args and fn_constructor_kwargs require fn to be a class that defines __call__, "
            f"got {fn!r}"
        )
    else:
        _check_signature(fn, arguments, {}, f"fn={fn!r} cannot be called with {expected}")


def _check_signature(function: Any, args: Sequence[Any], kwargs: Mapping[str, Any], problem: str) -> None:
    try:
        signature = inspect.signature(function, follow_wrapped=False)
    except (TypeError, ValueError):  # some C functions have no inspectable signature
        return
    try:
        signature.bind(*args, **kwargs)
    except TypeError as error:
        raise ConfigError(f"{problem}: {error}") from None

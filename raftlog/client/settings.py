"""The types and defaults of producer, consumer, process and queue settings, for editors, type checkers and
``help()``.

This module is cheap to import. The values are described and validated by the models in :mod:`raftlog.config`.
"""

import ast
import inspect
import re
from collections.abc import Callable, Iterable, Sequence
from types import EllipsisType
from typing import Any, Generic, Literal, TypedDict, TypeVar

from raftlog.model.stateful import EventTime, State
from raftlog.record.types import TopicPartition
from raftlog.record.value_types import Deserializes, ValueT
from raftlog.util.units import Size, Span

F = TypeVar("F", bound=Callable[..., Any])


def documents_settings(settings: type[Any]) -> Callable[[F], F]:
    """Return a decorator that adds these settings to a method's docstring and signature.

    IPython and Jupyter use the signature for autocompletion.
    """
    text = inspect.getdoc(settings) or ""
    named = [
        inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=ast.literal_eval(default))
        for name, default in re.findall(r"^- (\w+) = ([^:\n]+)", text, re.MULTILINE)
    ]

    def explained(method: F) -> F:
        method.__doc__ = f"{inspect.getdoc(method)}\n\n{text}"
        written = inspect.signature(method)
        *others, by_any_name = written.parameters.values()
        method.__dict__["__signature__"] = written.replace(parameters=[*others, *named, by_any_name])
        return method

    return explained


# -- written by tests/client/test_typed_settings.py, from the models in raftlog/config --


class ProducerSettings(TypedDict, total=False):
    """Settings, which :class:`raftlog.config.ProducerConfig` and docs/reference/settings.md describe.
    Passing ``...`` is the same as omitting a setting.

    - semantics = None
    - acks = ...
    - linger_ms = None
    - batch_bytes = ...
    - buffer_bytes = 67108864
    - compression = 'lz4'
    - delivery_timeout_ms = 120000
    - request_timeout_ms = 10000
    - max_block_ms = 60000
    - max_in_flight = 5
    - key_serializer = None
    - value_serializer = None
    - transactional_id = None
    - transaction_timeout_ms = 60000
    - partitioner = 'murmur2_random'
    """

    semantics: Literal["at-most-once", "at-least-once", "exactly-once"] | None
    acks: Literal["all", 0] | EllipsisType
    linger_ms: Span | None
    batch_bytes: Size | EllipsisType
    buffer_bytes: Size
    compression: Literal["none", "lz4", "zstd"]
    delivery_timeout_ms: Span
    request_timeout_ms: Span
    max_block_ms: Span
    max_in_flight: int
    key_serializer: Any
    value_serializer: Any
    transactional_id: str | None
    transaction_timeout_ms: Span
    partitioner: Literal["murmur2_random", "consistent_random"]


class ConsumerSettings(TypedDict, Generic[ValueT], total=False):
    """Settings, which :class:`raftlog.config.ConsumerConfig` and docs/reference/settings.md describe.
    Passing ``...`` is the same as omitting a setting.

    - semantics = None
    - group = None
    - assign = None
    - isolation = 'read_committed'
    - auto_offset_reset = ...
    - auto_commit = ...
    - session_timeout_ms = 30000
    - rebalance_timeout_ms = 300000
    - assignor = 'uniform'
    - on_assigned = None
    - on_revoked = None
    - on_lost = None
    - value_deserializer = None
    - max_poll_records = 500
    - fetch_bytes_max = 8388608
    - partition_fetch_bytes = 1048576
    - prefetch_bytes = 33554432
    - fetch_wait_ms = 500
    - request_timeout_ms = 10000
    """

    semantics: Literal["at-most-once", "at-least-once", "exactly-once"] | None
    group: str | None
    assign: Iterable[tuple[str, int]] | None
    isolation: Literal["read_committed", "read_uncommitted"]
    auto_offset_reset: Literal["earliest", "latest", "none"] | EllipsisType
    auto_commit: bool | EllipsisType
    session_timeout_ms: Span
    rebalance_timeout_ms: Span
    assignor: Literal["uniform", "sticky", "range"]
    on_assigned: Callable[[list[TopicPartition]], Any] | None
    on_revoked: Callable[[list[TopicPartition]], Any] | None
    on_lost: Callable[[list[TopicPartition]], Any] | None
    value_deserializer: Deserializes[ValueT] | Callable[[bytes], ValueT] | None
    max_poll_records: int
    fetch_bytes_max: Size
    partition_fetch_bytes: Size
    prefetch_bytes: Size
    fetch_wait_ms: Span
    request_timeout_ms: Span


class ProcessSettings(TypedDict, total=False):
    """Settings, which :class:`raftlog.config.ProcessConfig` and docs/reference/settings.md describe.
    Passing ``...`` is the same as omitting a setting.

    - semantics = 'exactly-once'
    - dead_letter_on = ()
    - retries = None
    - retry_delay = None
    - rate_limit = None
    - time_limit = None
    - on_error = 'dead-letters'
    - order = 'partition'
    - dead_letters = None
    - batch_records = ...
    - batch_size = None
    - threads = 1
    - fn_constructor_args = ()
    - fn_constructor_kwargs = {}
    - failures_max = ...
    - value_deserializer = None
    - value_serializer = None
    - inherit_metadata = False
    - state = None
    - event_time = None
    - batch_bytes = ...
    - batch_ms = 5
    - transaction_timeout_ms = 15000
    - transactional_id = None
    - consumer = {}
    - producer = {}
    - actor_options = {}
    """

    semantics: Literal["at-most-once", "at-least-once", "exactly-once"]
    dead_letter_on: type[BaseException] | Sequence[type[BaseException]]
    retries: int | None
    retry_delay: Span | None
    rate_limit: float | str | None
    time_limit: Span | None
    on_error: Literal["dead-letters", "raise", "column"]
    order: Literal["partition", "none", "key"]
    dead_letters: str | None
    batch_records: int | EllipsisType
    batch_size: int | None
    threads: int
    fn_constructor_args: Sequence[Any]
    fn_constructor_kwargs: dict[str, Any]
    failures_max: int | EllipsisType | None
    value_deserializer: Deserializes[Any] | Callable[[bytes], Any] | None
    value_serializer: Any
    inherit_metadata: bool
    state: State | None
    event_time: EventTime | None
    batch_bytes: Size | EllipsisType
    batch_ms: Span
    transaction_timeout_ms: Span
    transactional_id: str | None
    consumer: dict[str, Any]
    producer: dict[str, Any]
    actor_options: dict[str, Any]


class QueueSettings(TypedDict, Generic[ValueT], total=False):
    """Settings, which :class:`raftlog.config.QueueConfig` and docs/reference/settings.md describe.
    Passing ``...`` is the same as omitting a setting.

    - group = ...
    - serde = None
    - retries = ...
    - retry_delay = ...
    - dead_letter_on = ()
    - failures_max = ...
    - time_limit = ...
    - dead_letters = ...
    - order = ...
    - rate_limit = ...
    - key_rate_limit = ...
    - results = ...
    - result_serde = None
    - private_ids = False
    """

    group: str | EllipsisType
    serde: Deserializes[ValueT] | None
    retries: int | EllipsisType | None
    retry_delay: Span | EllipsisType | None
    dead_letter_on: type[BaseException] | Sequence[type[BaseException]]
    failures_max: int | EllipsisType | None
    time_limit: Span | EllipsisType | None
    dead_letters: str | EllipsisType | None
    order: Literal["none", "key", "priority"] | EllipsisType
    rate_limit: float | str | EllipsisType | None
    key_rate_limit: float | str | EllipsisType | None
    results: Literal["keep", "none"] | EllipsisType
    result_serde: Any
    private_ids: bool

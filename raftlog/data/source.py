"""Implements ``read_topic`` and ``offsets_of``: topics as sources of Ray Data."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from math import ceil
from typing import TYPE_CHECKING, Any, Final, Literal

import ray
import ray.data
import ray.util.client
from ray.data.block import BlockMetadata
from ray.data.datasource import Datasource, ReadTask

from raftlog.client.extension import client_of, connect, io_thread
from raftlog.data.archive_spans import find_archived, spare_brokers
from raftlog.data.read_note import ReadNote
from raftlog.data.reading import read_span, schema_of
from raftlog.data.spans import Offsets, Span, Where, estimate_sizes, find_spans, offsets_of_spans, split_spans
from raftlog.data.surveying import survey
from raftlog.data.value_types import typing_of
from raftlog.environment import Environment
from raftlog.errors import ConfigError, UnknownTopic
from raftlog.record.columns import SCHEMA

if TYPE_CHECKING:
    import pyarrow as pa

    from raftlog import Log
    from raftlog.client.extension import Bootstrap
    from raftlog.data.typed import OnError, TypedValues
    from raftlog.record.types import TopicPartition
    from raftlog.schemas.given import KeySchema, Schema

Isolation = Literal["read_committed", "read_uncommitted"]

TASKS_PER_CPU: Final = 4
"""More than one, because tasks take different times and nodes may join."""
TASK_BYTES_MIN_USEFUL: Final = 8 * 1024 * 1024
"""Size in memory below which more tasks do not pay. A task costs Ray about 20 ms of a core, in which it could
read this much."""
TASK_BYTES_MAX: Final = 256 * 1024 * 1024
"""Approximate maximum size of a task, which limits the work that is lost when a task is retried. Smaller ones
would be slower: each waits for the first answer of an archive."""


class TopicDatasource(Datasource):
    """A fixed range of offsets of each partition of some topics.

    Args:
        bootstrap: the cluster. None: there is none, and the spans are in an archive.
        spans: the range of each partition.
        columns: names of :data:`raftlog.data.reading.SCHEMA`.
        isolation: "read_committed" skips the records of aborted transactions.
        typed: what the values are, if they become columns. It has the ``columns`` then.
        group: the group at whose offsets the ranges begin, if they do.
    """

    def __init__(
        self,
        bootstrap: Bootstrap | None,
        spans: Sequence[Span],
        columns: Sequence[str],
        isolation: Isolation,
        typed: TypedValues | None = None,
        group: str | None = None,
    ) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._bootstrap = bootstrap
        self._spans = list(spans)
        self._columns = list(columns)
        self._isolation = isolation
        self.declared = typed
        """What the values are for the program."""
        self.typed = typed
        """How they are read, which a table may have changed."""
        self.group = group

    @property
    def offsets(self) -> Offsets:
        """Where the ranges begin and end."""
        return offsets_of_spans(self._spans)

    @property
    def lost(self) -> dict[TopicPartition, range]:
        """Partition -> the offsets that whoever comes to these ranges has read already, and that the topic
        has lost since."""
        return {each.name: lost for each in self._spans if (lost := each.lost)}

    def begin_at(self, log: Log, starts: Mapping[TopicPartition, int]) -> None:
        """Let some ranges begin elsewhere, before the Dataset runs. They end where they did, or later if they
        would begin after that.

        Raises:
            OffsetOutOfRange: a partition does not have these offsets, or not any more.
            UnknownTopic: a topic was deleted, and perhaps created again.
        """
        places = self.offsets
        begins = {**places.starts, **starts}
        ends = {name: max(end, begins[name]) for name, end in places.items()}
        found = find_spans(log, list(places.topic_ids), begins, ends, None, self._isolation)
        for each in found:
            if each.topic_id != places.topic_ids[each.topic]:
                raise UnknownTopic(f"topic {each.topic!r} was deleted and created again since it was read")
        runtime = client_of(log)
        spans = runtime.io.call(
            spare_brokers(runtime.cluster, [each for each in found if each.name in places])
        )
        self._spans = runtime.io.call(estimate_sizes(runtime.cluster, spans, self._isolation))
        if self.declared is not None and self.declared.seen:
            seen = survey(log, self._spans, self._isolation, self.declared.seen)
            self.declared = self.typed = self.declared.with_seen(seen)

    @property
    def place(self) -> tuple[Bootstrap | None, list[Span], Isolation]:
        """Where it reads what, and how."""
        return self._bootstrap, self._spans, self._isolation

    def estimate_inmemory_data_size(self) -> int:
        """The size in bytes, estimated from samples."""
        return sum(each.size for each in self._spans)

    def task_count(self, cpus: int) -> int:
        """The number of tasks with which to read it."""
        size = self.estimate_inmemory_data_size()
        spread = min(TASKS_PER_CPU * cpus, ceil(size / TASK_BYTES_MIN_USEFUL))
        count = max(spread, ceil(size / TASK_BYTES_MAX), 1)
        while (
            possible := max(len(split_spans(self._spans, count)), 1)
        ) < count:  # not every number of tasks is possible
            count = possible
        return count

    def get_read_tasks(
        self, parallelism: int, per_task_row_limit: int | None = None, data_context: object = None
    ) -> list[ReadTask]:
        """About ``parallelism`` tasks of about the same size. Every call returns the same tasks."""
        schema = schema_of(self._columns) if self.typed is None else self.typed.arrow_schema
        # the number of records is unknown before they are read: markers and aborted records take offsets too
        return [
            ReadTask(
                partial(_read, self._bootstrap, spans, self._columns, self._isolation, self.typed),
                BlockMetadata(
                    num_rows=None,
                    size_bytes=sum(each.size for each in spans),
                    input_files=None,
                    exec_stats=None,
                ),
                schema=schema,
                per_task_row_limit=per_task_row_limit,
            )
            for spans in split_spans(self._spans, parallelism) or [[]]
        ]


def _read(
    bootstrap: Bootstrap | None,
    spans: Sequence[Span],
    columns: Sequence[str],
    isolation: Isolation,
    typed: TypedValues | None = None,
) -> Iterator[pa.Table]:
    """The function of a read task."""
    # one Log per process, so that tasks share connections
    log = None if bootstrap is None else connect.log_of(bootstrap)
    nothing = True
    for span in spans:
        for table in read_span(log, span, columns if typed is None else typed.wanted, isolation):
            nothing = False
            yield table if typed is None else typed.convert(table)
    if nothing:
        yield (schema_of(columns) if typed is None else typed.arrow_schema).empty_table()


def read_topic(
    topics: str | Sequence[str],
    *,
    start: Where = "earliest",
    end: Where = "latest",
    group: str | None = None,
    columns: Sequence[str] | None = None,
    schema: Schema | None = None,
    on_error: OnError = "column",
    isolation: Isolation = "read_committed",
    log: Log | None = None,
    archive: str | None = None,
    cluster: str | None = None,
    record_columns: Sequence[str] | None = None,
    key_schema: KeySchema | None = None,
    **options: Any,
) -> ray.data.Dataset:
    """See :func:`raftlog.read_topic`."""
    check_ray()
    names = [topics] if isinstance(topics, str) else list(topics)
    checked, wanted = check_isolation(isolation), check_columns(columns, schema is not None)
    if on_error == "dead-letters":
        raise ConfigError("on_error='dead-letters' is for raftlog.stream: a Dataset may run several times")
    typing = typing_of(schema, names, columns, on_error, record_columns, key_schema)
    if log is not None and (archive or cluster) is not None:
        raise ConfigError("log= names a running cluster, so archive= and cluster= cannot name another one")
    if archive is not None:
        if group is not None:
            raise ConfigError(
                f"{group=} has its offsets in a running cluster, and archive= reads without one"
            )
        name = cluster or Environment.read().cluster
        archived = io_thread().call(find_archived(archive, name, names, start, end, checked))
        typed = None if typing is None else typing.of(None, archived, checked)
        return dataset_of(TopicDatasource(None, archived, wanted, checked, typed), options)
    log = log or connect.connect(cluster)
    runtime = client_of(log)
    spans = find_spans(log, names, start, end, group, checked)
    spans = runtime.io.call(spare_brokers(runtime.cluster, spans))
    sized = runtime.io.call(estimate_sizes(runtime.cluster, spans, checked))
    typed = None if typing is None else typing.of(log, sized, checked)
    return dataset_of(TopicDatasource(log.bootstrap, sized, wanted, checked, typed, group), options)


def dataset_of(source: TopicDatasource, options: dict[str, Any]) -> ray.data.Dataset:
    """Create the Dataset that reads a source.

    By default Ray asks for 200 tasks, most of which would take longer to start than to run. If it gets fewer
    tasks than it asks for, it does not fuse the next operator into them. So the number is set explicitly.
    """
    if not ray.is_initialized():
        ray.init()  # as Ray Data would
    check_ray()
    if not options.keys() & {"override_num_blocks", "parallelism"}:
        options = options | {"override_num_blocks": source.task_count(_cpus())}
    ds: ray.data.Dataset = ray.data.read_datasource(source, **options)
    ReadNote(source.group, None if source.typed is None else source.typed.described).attach(ds)
    return ds


def check_ray() -> None:
    """Raise ConfigError on a Ray Client, where Ray Data fails without saying why."""
    if ray.util.client.ray.is_connected():
        raise ConfigError(
            "Ray Data does not run over Ray Client (ray://)",
            hint="run the pipeline on the cluster: with `ray job submit`, or within a @ray.remote function",
        )


def _cpus() -> int:
    resources: dict[str, float] = ray.cluster_resources()
    return max(int(resources.get("CPU", 1)), 1)


def check_columns(columns: Sequence[str] | None, typed: bool = False) -> list[str]:
    """Check the names of columns, and return them. None means all columns, without ``value`` if columns of a
    schema take its place.

    Raises:
        ConfigError: a column does not exist.
    """
    every = [name for name in SCHEMA.names if not (typed and name == "value")]
    names = every if columns is None else list(columns)
    unknown = [name for name in names if name not in SCHEMA.names]
    if unknown or not (names or typed):
        raise ConfigError(f"columns={columns!r}: a topic has the columns {', '.join(SCHEMA.names)}")
    return names


def check_isolation(isolation: str) -> Isolation:
    """Return the isolation level, or raise ConfigError if there is no such level."""
    if isolation == "read_committed" or isolation == "read_uncommitted":
        return isolation  # type: ignore[return-value]
    raise ConfigError(f"isolation={isolation!r} must be 'read_committed' or 'read_uncommitted'")


def offsets_of(ds: ray.data.Dataset) -> Offsets:
    """See :func:`raftlog.offsets_of`."""
    sources = sources_of(ds)
    if not sources:
        raise ConfigError(
            "this Dataset does not read a topic: call offsets_of with the Dataset that read_topic returned, "
            "or with one derived from it that is not materialized"
        )
    offsets = Offsets()
    for source in sources:
        offsets.topic_ids |= source.offsets.topic_ids
        for name, end in source.offsets.items():
            known = (
                offsets.setdefault(name, end),
                offsets.starts.setdefault(name, source.offsets.starts[name]),
            )
            if known != (end, source.offsets.starts[name]):
                raise ConfigError(f"{name.topic}[{name.partition}] is read twice, with different offsets")
    return offsets


def sources_of(ds: ray.data.Dataset) -> list[TopicDatasource]:
    """The topics that a Dataset reads when it runs."""
    return list(_sources(ds._logical_plan.dag))


def _sources(operator: Any) -> Iterator[TopicDatasource]:
    """The topics that a logical plan reads. Ray has no public API for this."""
    source = getattr(operator, "datasource", None)
    if isinstance(source, TopicDatasource):
        yield source
    for each in operator.input_dependencies:
        yield from _sources(each)

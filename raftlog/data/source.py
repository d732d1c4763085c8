"""Implements ``read_topic`` and ``offsets_of``: topics as sources of Ray Data."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from math import ceil
from typing import TYPE_CHECKING, Any, Final, Literal

import ray
import ray.cloudpickle
import ray.data
import ray.util.client
from ray.data.block import BlockMetadata
from ray.data.datasource import Datasource, ReadTask

from raftlog.api.extension import client_of, connect, io_thread, wait_for_mirrors
from raftlog.archive.point import PointName
from raftlog.config.environment import Environment
from raftlog.data.archive_spans import attach_archived_volumes, find_archived
from raftlog.data.missed_tombstones import GroupTombstoneCheck
from raftlog.data.planning import estimate_sizes, find_spans
from raftlog.data.ray_internals import operators_of, unsupported_ray
from raftlog.data.read_note import ReadNote
from raftlog.data.reading import read_span, schema_of
from raftlog.data.run_settings import protect_read
from raftlog.data.spans import Offsets, Span, Where, offsets_of_spans, split_spans
from raftlog.data.surveying import survey
from raftlog.data.value_types import make_schema_resolver
from raftlog.errors import ConfigError, UnknownTopic
from raftlog.record.columns import SCHEMA

if TYPE_CHECKING:
    import pyarrow as pa

    from raftlog.api.extension import Bootstrap, Log
    from raftlog.data.typed import OnError, TypedValues
    from raftlog.record.types import TopicPartition
    from raftlog.schemas.schema_arguments import KeySchema, Schema

Isolation = Literal["read_committed", "read_uncommitted"]

TASKS_PER_CPU: Final = 4
"""The target number of read tasks per CPU. It exceeds one because task durations vary and nodes may join."""
TASK_BYTES_MIN_USEFUL: Final = 8 * 1024 * 1024
"""The minimum in-memory size of a read task. Ray's overhead per task is about 20 ms of one core, which is as
long as it takes to read this many bytes.
"""
TASK_BYTES_MAX: Final = 256 * 1024 * 1024
"""The approximate maximum size of a task, which limits the work that is lost when a task is retried.

Smaller tasks would be slower, because each one waits for its first response from the archive.
"""


class TopicDatasource(Datasource):
    """A Ray Data source that reads a fixed offset range from each partition of some topics.

    Args:
        bootstrap: The details for connecting to the cluster, or None to read only from an archive.
        spans: The offset range of each partition.
        columns: The columns to read, from :data:`raftlog.data.reading.SCHEMA`.
        isolation: With "read_committed", the records of aborted transactions are skipped.
        typed: How to decode the values into columns. If given, it determines the columns instead of
            ``columns``.
        group: The consumer group at whose committed offsets the ranges start, if any.
    """

    is_batch = False
    """True if the source reads a micro-batch of a stream."""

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
        """How the values are decoded according to the user's program, before any adaptation to a target
        table.
        """
        self.typed = typed
        """How the values are actually decoded. A write may have adapted this to the types of its table."""
        self.group = group

    @property
    def offsets(self) -> Offsets:
        """The start and end offsets of the ranges that this source reads."""
        return offsets_of_spans(self._spans)

    @property
    def lost(self) -> dict[TopicPartition, range]:
        """For each partition, the offsets of records that were consumed before this read, and that the topic
        has since lost in a data loss.
        """
        return {span.name: lost for span in self._spans if (lost := span.lost)}

    def begin_at(self, log: Log, starts: Mapping[TopicPartition, int]) -> None:
        """Change the start offsets of some partitions, before the Dataset runs.

        The end offsets stay the same. If a new start lies beyond its partition's end offset, the range
        becomes an empty one at the new start.

        Raises:
            OffsetOutOfRange: A partition does not have these offsets, or no longer has them.
            UnknownTopic: A topic was deleted, and perhaps recreated.
        """
        current = self.offsets
        begins = {**current.starts, **starts}
        ends = {name: max(end, begins[name]) for name, end in current.items()}
        found = find_spans(
            log, list(current.topic_ids), start=begins, end=ends, group=None, isolation=self._isolation
        )
        for span in found:
            if span.topic_id != current.topic_ids[span.topic]:
                raise UnknownTopic(
                    f"topic {span.topic!r} was deleted and created again since it was read, so the "
                    "offsets from that read no longer apply"
                )

        runtime = client_of(log)
        spans = runtime.io.call(
            attach_archived_volumes(runtime.cluster, [span for span in found if span.name in current])
        )
        self._spans = runtime.io.call(estimate_sizes(runtime.cluster, spans, self._isolation))

        # If the columns were inferred from JSON, the new ranges may have other fields, so scan them and infer
        # again. Leave out the columns that were only borrowed from records outside the read.
        if self.declared is not None and self.declared.seen:
            seen = survey(log, self._spans, self._isolation, self.declared.without_borrowed().seen)
            non_empty = {name: objects for name, objects in seen.items() if not objects.is_empty}
            self.declared = self.typed = self.declared.with_seen(non_empty)

    @property
    def place(self) -> tuple[Bootstrap | None, list[Span], Isolation]:
        """The cluster's connection details, the offset ranges and the isolation level of this read."""
        return self._bootstrap, self._spans, self._isolation

    def estimate_inmemory_data_size(self) -> int:
        """Return the size in bytes, as estimated from samples."""
        return sum(span.size for span in self._spans)

    def task_count(self, cpus: int) -> int:
        """Return the number of read tasks to use on a Ray cluster with ``cpus`` CPUs."""
        size = self.estimate_inmemory_data_size()
        spread = min(TASKS_PER_CPU * cpus, ceil(size / TASK_BYTES_MIN_USEFUL))
        count = max(spread, ceil(size / TASK_BYTES_MAX), 1)
        # ``split_spans`` may return fewer tasks than requested. Lower ``count`` until it returns as many
        # as requested.
        while (possible := max(len(split_spans(self._spans, count)), 1)) < count:
            count = possible
        return count

    def get_read_tasks(
        self, parallelism: int, per_task_row_limit: int | None = None, data_context: object = None
    ) -> list[ReadTask]:
        """Return about ``parallelism`` tasks of similar size. Repeated calls return the same tasks."""
        schema = schema_of(self._columns) if self.typed is None else self.typed.arrow_schema
        # The decoder of events with thousands of fields takes megabytes, which every task would carry.
        decoder = zlib.compress(ray.cloudpickle.dumps(self.typed), 1)

        # The number of rows is unknown in advance, because transaction markers and aborted records also use
        # up offsets.
        # If there is nothing to read, one task without any range still gives the Dataset its schema.
        return [
            ReadTask(
                _read_function(self._bootstrap, spans, self._columns, self._isolation, decoder),
                BlockMetadata(
                    num_rows=None,
                    size_bytes=sum(span.size for span in spans),
                    input_files=None,
                    exec_stats=None,
                ),
                schema=schema,
                per_task_row_limit=per_task_row_limit,
            )
            for spans in split_spans(self._spans, parallelism) or [[]]
        ]


def _read_function(
    bootstrap: Bootstrap | None,
    spans: Sequence[Span],
    columns: Sequence[str],
    isolation: Isolation,
    decoder: bytes,
) -> Callable[[], Iterator[pa.Table]]:
    """Return the function of one read task. Ray needs its ``__name__``, which a ``partial`` lacks."""

    def read_topic_task() -> Iterator[pa.Table]:
        return _read(bootstrap, spans, columns, isolation, ray.cloudpickle.loads(zlib.decompress(decoder)))

    return read_topic_task


def _read(
    bootstrap: Bootstrap | None,
    spans: Sequence[Span],
    columns: Sequence[str],
    isolation: Isolation,
    typed: TypedValues | None = None,
) -> Iterator[pa.Table]:
    """Run one read task, and yield its tables. A task without records yields one empty table."""
    # There is one Log per process, so that tasks share connections.
    log = None if bootstrap is None else connect.log_of(bootstrap)
    is_empty = True
    for span in spans:
        for table in read_span(log, span, columns if typed is None else typed.wanted, isolation):
            is_empty = False
            yield table if typed is None else typed.convert(table)
    if is_empty:
        yield (schema_of(columns) if typed is None else typed.arrow_schema).empty_table()


def read_topic(
    topics: str | Sequence[str],
    *,
    start: Where,
    end: Where,
    group: str | None,
    columns: Sequence[str] | None,
    schema: Schema | None,
    on_error: OnError,
    isolation: Isolation,
    log: Log | None,
    archive: str | None,
    at: PointName | None,
    cluster: str | None,
    record_columns: Sequence[str] | None,
    key_schema: KeySchema | None,
    **options: Any,
) -> ray.data.Dataset:
    """Create a Dataset that reads topics. See :func:`raftlog.read_topic`."""
    check_ray()
    names = [topics] if isinstance(topics, str) else list(topics)
    checked_isolation = check_isolation(isolation)
    checked_columns = check_columns(columns, schema is not None)
    if on_error == "dead-letters":
        raise ConfigError(
            "on_error='dead-letters' works only with raftlog.stream, because a Dataset may run several "
            "times and would write its dead letters each time"
        )
    resolver = make_schema_resolver(
        schema,
        names,
        columns=columns,
        on_error=on_error,
        record_columns=record_columns,
        key_schema=key_schema,
    )
    _check_where_to_read(log=log, cluster=cluster, archive=archive, at=at, group=group)

    if archive is not None:
        name = cluster or Environment.read().cluster

        def find(start: Where = "earliest", end: Where = "latest", *, is_sample: bool = True) -> list[Span]:
            return io_thread().call(
                find_archived(archive, name, names, start, end, checked_isolation, at, is_sample=is_sample)
            )

        archived = find(start, end, is_sample=False)
        typed = None if resolver is None else resolver.of(None, archived, checked_isolation, find)
        return dataset_of(
            TopicDatasource(None, archived, checked_columns, isolation=checked_isolation, typed=typed),
            options,
        )

    log = log or connect.connect(cluster)
    runtime = client_of(log)
    runtime.io.call(wait_for_mirrors(runtime.cluster, names))
    spans = find_spans(log, names, start, end, group, checked_isolation, is_bounded=True)

    sized_spans = _prepare_spans(log, spans, group, end, checked_isolation)

    find_all = partial(
        find_spans, log, names, start="earliest", end="latest", group=None, isolation=checked_isolation
    )
    typed = None if resolver is None else resolver.of(log, sized_spans, checked_isolation, find_all)
    return dataset_of(
        TopicDatasource(
            log.bootstrap, sized_spans, checked_columns, isolation=checked_isolation, typed=typed, group=group
        ),
        options,
    )


def _check_where_to_read(
    *, log: Log | None, cluster: str | None, archive: str | None, at: PointName | None, group: str | None
) -> None:
    """Raise ConfigError if arguments for a running cluster are mixed with those for an archive."""
    if log is not None and (archive or cluster) is not None:
        raise ConfigError(
            "log= cannot be combined with archive= or cluster=, because log= already selects a running "
            "cluster"
        )
    if at is not None and archive is None:
        raise ConfigError(f"{at=} needs archive=, because only the archive has restore points")
    if archive is not None and group is not None:
        raise ConfigError(
            f"{group=} cannot be combined with archive=, because a group's offsets are available only "
            "from a running cluster"
        )


def _prepare_spans(
    log: Log, spans: list[Span], group: str | None, end: Where, isolation: Isolation
) -> list[Span]:
    """Add archived volumes and size estimates to a running cluster's spans, and guard against compaction."""
    runtime = client_of(log)
    if group is not None:
        offsets = offsets_of_spans(spans)
        GroupTombstoneCheck(log, group, offsets).before_read(offsets)
    spans = runtime.io.call(attach_archived_volumes(runtime.cluster, spans))
    sized_spans = runtime.io.call(estimate_sizes(runtime.cluster, spans, isolation))

    if group is None and end == "latest":
        # A group needs no such check, because its next read gets the newer record, and an explicit end asks
        # only for what compaction has left.
        sized_spans = _requiring_every_key(sized_spans)
    return sized_spans


def _requiring_every_key(spans: Sequence[Span]) -> list[Span]:
    """Make the read of a compacted partition fail, instead of lacking a key.

    Compaction may replace a key's record with a newer one beyond the end of the read. Only the spans of
    compacted partitions have ``table_offsets``.
    """
    ends = offsets_of_spans(spans)
    return [replace(span, snapshot_end=ends[span.name]) if span.table_offsets else span for span in spans]


def dataset_of(source: TopicDatasource, options: dict[str, Any]) -> ray.data.Dataset:
    """Create the Dataset that reads a source.

    The number of tasks is set explicitly. By default Ray requests 200 tasks, most of which would take longer
    to start than to run. And if Ray gets fewer tasks than it requested, it does not fuse the next operator
    into them.
    """
    if not ray.is_initialized():
        ray.init()  # Ray Data would initialize Ray implicitly too.
    check_ray()
    if not options.keys() & {"override_num_blocks", "parallelism"}:
        options = options | {"override_num_blocks": source.task_count(_cpus())}
    ds: ray.data.Dataset = ray.data.read_datasource(source, **options)
    # A Dataset in which no source is found counts as materialized, so a change in Ray would go unnoticed.
    if sources_of(ds) != [source]:
        raise unsupported_ray("find the topics that a Dataset reads", "the plan does not name its datasource")
    protect_read(ds.context, has_group=source.group is not None)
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
    """Validate the column names, and return them.

    None selects all columns, except that ``value`` is omitted if ``typed`` is set, because the schema's
    columns replace it.

    Raises:
        ConfigError: A column does not exist.
    """
    every = [name for name in SCHEMA.names if not (typed and name == "value")]
    names = every if columns is None else list(columns)
    unknown = [name for name in names if name not in SCHEMA.names]
    if unknown or not (names or typed):
        raise ConfigError(f"columns must be one or more of {', '.join(SCHEMA.names)}, got {columns!r}")
    return names


def check_isolation(isolation: str) -> Isolation:
    """Return the isolation level, or raise ConfigError if there is no such level."""
    if isolation == "read_committed" or isolation == "read_uncommitted":
        return isolation  # type: ignore[return-value]
    raise ConfigError(f"isolation must be 'read_committed' or 'read_uncommitted', got {isolation!r}")


def offsets_of(ds: ray.data.Dataset) -> Offsets:
    """Return the offsets that a Dataset reads. See :func:`raftlog.offsets_of`."""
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
            start = source.offsets.starts[name]
            known_end = offsets.setdefault(name, end)
            known_start = offsets.starts.setdefault(name, start)
            if (known_start, known_end) != (start, end):
                raise ConfigError(
                    f"cannot determine the Dataset's offsets, because {name.topic}[{name.partition}] is "
                    "read twice, with different offsets: read each partition only once"
                )
    return offsets


def sources_of(ds: ray.data.Dataset) -> list[TopicDatasource]:
    """Return the topic sources that a Dataset reads when it runs."""
    datasources = (getattr(operator, "datasource", None) for operator in operators_of(ds))
    return [source for source in datasources if isinstance(source, TopicDatasource)]

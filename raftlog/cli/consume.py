"""``raftlog consume``: prints the records of a topic."""

from __future__ import annotations

import contextlib
import re
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from enum import Enum
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Annotated, Final, NamedTuple

import typer

from raftlog.cli.advice import suggest
from raftlog.cli.completion import complete_group
from raftlog.cli.flags import flag_option
from raftlog.cli.format import FIELDS_HELP, Formatter, as_json, template
from raftlog.cli.interrupts import warn_if_interrupted
from raftlog.cli.selection import (
    PARTITION_RANGE_HELP,
    PartitionRange,
    Selection,
    make_filter,
    parse_partition_range,
)
from raftlog.cli.session import ClusterOption, connected, for_terminal, is_stdout_pipe_closed, say, stdout
from raftlog.cli.times import TIMES_HELP, check_number, say_time
from raftlog.cli.topics import TopicArgument
from raftlog.errors import ConfigError, CorruptBatch, RaftlogError, StaleMember
from raftlog.util.names import did_you_mean
from raftlog.util.record_search import PATTERN_HELP
from raftlog.util.times import parse_time

if TYPE_CHECKING:
    from raftlog.api.log import Log
    from raftlog.client.admin.descriptions import PartitionDescription
    from raftlog.client.consumer.sync_consumer import Consumer
    from raftlog.record.types import Record, TopicPartition

POLL_S: Final = 0.2
"""How long ``--follow`` waits for records before it checks whether the program that reads its output has
closed the pipe.
"""


CHUNK_RECORDS: Final = 500
"""How many records are printed at once."""


class Where(Enum):
    """The kind of start position, which determines how ``Start.number`` is interpreted."""

    START = "start"
    END = "end"
    OFFSET = "offset"
    LAST = "last"
    TIME = "time"


class Start(NamedTuple):
    """The position at which to start reading.

    Depending on ``where``, ``number`` is an offset (OFFSET), a count of records before the end of each
    partition (LAST), or a time in milliseconds since 1970 (TIME).
    """

    where: Where
    number: int = 0


def consume(
    ctx: typer.Context,
    topic: TopicArgument,
    cluster: ClusterOption = "default",
    start: Annotated[
        str,
        typer.Option(
            "--from",
            "-o",
            metavar="WHERE",
            help="Where to start: start, end, an offset, -N (the last N records of each partition), "
            f"{TIMES_HELP}.",
        ),
    ] = "start",
    group: Annotated[
        str | None,
        typer.Option(
            "--group",
            "-g",
            metavar="GROUP",
            autocompletion=complete_group,
            help="Read as a member of this group: start at its committed offsets, and commit the printed "
            "records.",
        ),
    ] = None,
    follow: Annotated[bool, flag_option("--follow", "-f", help="Keep waiting for new records.")] = False,
    count: Annotated[int | None, typer.Option("-n", "--count", min=0, help="Stop after N records.")] = None,
    partition: Annotated[
        list[PartitionRange] | None,
        typer.Option(
            "--partition", "-p", parser=parse_partition_range, metavar="PLACE", help=PARTITION_RANGE_HELP
        ),
    ] = None,
    key: Annotated[
        str | None,
        typer.Option("--key", "-k", metavar="KEY", help=f"Only records with this key: {PATTERN_HELP}."),
    ] = None,
    search: Annotated[
        str | None,
        typer.Option(
            "--search",
            "-s",
            metavar="TEXT",
            help="Only records whose key, value or headers contain this text. Lower-case text also matches "
            "upper case. Bytes are written as for --key.",
        ),
    ] = None,
    format_: Annotated[
        str | None,
        typer.Option("--format", "-F", metavar="TEMPLATE", help=f"How to print a record: {FIELDS_HELP}."),
    ] = None,
    json: Annotated[bool, flag_option("--json", "-J", help="Print one JSON object per line.")] = False,
    raw: Annotated[
        bool, flag_option("--raw", help="Print only the bytes of the values, without separators.")
    ] = False,
    skip_unreadable: Annotated[
        bool,
        flag_option("--skip-unreadable", help="Skip unreadable batches, and report them on stderr."),
    ] = False,
) -> None:
    """Print a topic's records up to its current end. With --follow, keep printing new records as they
    arrive.
    """
    if sum((format_ is not None, json, raw)) > 1:
        raise typer.BadParameter("--format, --json and --raw are mutually exclusive")

    output = Output(_formatter(format_, json, raw), count)
    # ``connected`` watches this counter, and explains what is wrong if it stops growing. With --follow, a
    # pause in the output is normal.
    progress = None if follow else lambda: output.chunk_count

    if group is not None:
        _check_group_options(
            ctx, has_partitions=bool(partition), has_filter=key is not None or search is not None
        )

        with connected(ctx, cluster, progress=progress) as log:
            _warn_if_group_mistyped(log, group)
            _consume_in_group(log, topic, group, output, follow=follow, skip_unreadable=skip_unreadable)
        return

    selection = Selection(partition or [], make_filter(key, search))
    position = parse_start(start, now_ms=time.time_ns() // 1_000_000)
    if position.where is Where.TIME:
        typer.echo(f"starting at {say_time(position.number)}", err=True)

    with (
        connected(ctx, cluster, progress=progress) as log,
        _consumer(log, topic, list(selection.places)) as consumer,
    ):
        # Turn off the check for missed tombstones, which matters only when an earlier read is resumed.
        _ignore_missed_tombstones(consumer)
        _seek_to_start(log, consumer, topic, position, selection)

        read = partial(_follow if follow else _read_to_end, consumer)
        chunks = _skip_unreadable_batches(consumer, read, say) if skip_unreadable else read()
        output.print_all(selection.select(consumer, chunks))


def _check_group_options(ctx: typer.Context, *, has_partitions: bool, has_filter: bool) -> None:
    """Reject the options that cannot be combined with --group."""
    source = ctx.get_parameter_source("start")
    has_explicit_start = source is not None and source.name != "DEFAULT"
    if has_partitions or has_explicit_start:
        raise typer.BadParameter(
            "--group cannot be used with --from or --partition: a member reads its assigned partitions "
            "from the group's committed offsets, which you can change with "
            f"{suggest('raftlog groups reset')}"
        )
    if has_filter:
        raise typer.BadParameter(
            "--group cannot be used with --key or --search, because it commits only printed records"
        )


def _seek_to_start(log: Log, consumer: Consumer, topic: str, position: Start, selection: Selection) -> None:
    """Move the consumer to where --from and --partition say."""
    if position.where is Where.OFFSET:
        _warn_if_offset_beyond_end(log, topic, position.number)
    seek(log, consumer, position)
    # An offset in --partition overrides --from for that partition.
    for assigned in consumer.assignment():
        if assigned.partition in selection.first_offsets:
            _seek_offset(log, consumer, assigned, selection.first_offsets[assigned.partition])


def _warn_if_offset_beyond_end(log: Log, topic: str, offset: int) -> None:
    """Warn if the offset is beyond the end of every partition, because the user may have meant a
    timestamp.
    """
    end = max(partition.committed for partition in log.describe_topic(topic).partitions)
    if offset > end:
        say(
            f"warning: --from {offset} is an offset, but no partition extends beyond {end}; "
            "write a time as @MS or 2h"
        )


def _warn_if_group_mistyped(log: Log, group: str) -> None:
    """Warn if the group does not exist yet and its name closely resembles that of an existing group."""
    # This warning is optional, so ignore errors. A serious one is raised again when the command reads
    # records.
    with contextlib.suppress(RaftlogError):
        known = log.groups()
        if group not in known and (remark := did_you_mean(group, known)):
            say(f"warning: creating group {group!r}{remark}")


def _consume_in_group(
    log: Log, topic: str, group: str, output: Output, follow: bool, skip_unreadable: bool
) -> None:
    """Consume as a group member, and print the records of the assigned partitions.

    Records are committed only after they have been printed, so none are skipped if the command is
    interrupted. A record moves from ``unprinted`` to ``output.last`` when it is printed, and from there to
    ``offsets_being_committed`` until the commit has finished.
    """
    # ``_read_to_end`` collects records in this list before it yields them for printing.
    unprinted: list[Record] = []
    offsets_being_committed: dict[tuple[str, int], int] = {}
    is_write_interrupted = False

    def commit(records: list[Record]) -> None:
        offsets_being_committed.update(
            {(record.topic, record.partition): record.offset + 1 for record in records}
        )
        output.last = []
        if not offsets_being_committed:
            return
        try:
            consumer.commit(offsets_being_committed)
        except StaleMember:
            say(
                f"group {group} has reassigned partitions to another member, which may print some "
                "records again"
            )
        offsets_being_committed.clear()

    # Print and commit the buffered records before giving up partitions, because the group member that
    # receives them starts at the committed offsets.
    def flush_and_commit(_: object) -> None:
        commit(output.print(unprinted))
        unprinted.clear()

    def describe_loss() -> str:
        if offsets_being_committed or output.last or is_write_interrupted:
            return f"group {group} may receive the last records again, because they were not committed"
        return ""

    with (
        warn_if_interrupted(describe_loss),
        log.consumer(topic, group=group, on_revoked=flush_and_commit) as consumer,
    ):
        read = partial(_follow, consumer) if follow else partial(_read_to_end, consumer, unprinted)
        try:
            chunks = _skip_unreadable_batches(consumer, read, say) if skip_unreadable else read()
            output.print_all(chunks, commit)
            if not follow and output.remaining != 0:
                # Also commit past the transaction markers after the last record. Once retention has deleted
                # them, the next run could not tell them from unread records.
                with contextlib.suppress(StaleMember):
                    consumer.commit()
        except KeyboardInterrupt, SystemExit:
            # The signal may have arrived in the middle of a write. Commit the last records only if they were
            # written completely.
            is_write_interrupted = bool(output.last) and not output.has_written_last
            # If flushing stdout blocks for too long, the process exits without committing further offsets.
            stdout().buffer.flush()
            commit(output.last if output.has_written_last else [])
            raise
        finally:
            # Closing the consumer calls ``flush_and_commit``, which must not print any more records.
            output.remaining = 0


def _consumer(log: Log, topic: str, partitions: list[int]) -> Consumer:
    if partitions:
        return log.consumer(assign=[(topic, partition) for partition in partitions])
    return log.consumer(topic)


def _formatter(text: str | None, json: bool, raw: bool) -> Formatter:
    if json:
        return as_json
    if raw:
        return template("%v", end="")
    return template("%v" if text is None else text)


def parse_start(text: str, now_ms: int) -> Start:
    """Parse the value of ``--from``. Relative times such as "30m" count back from ``now_ms``.

    Raises:
        ConfigError: The value is invalid.
    """
    if text in ("start", "earliest", "beginning"):
        return Start(Where.START)
    if text in ("end", "latest"):
        return Start(Where.END)

    check_number(text, "--from")
    if re.fullmatch(r"\d+", text):
        return Start(Where.OFFSET, int(text))
    if re.fullmatch(r"-\d+", text):
        return Start(Where.LAST, int(text[1:]))

    moment = parse_time(text, now_ms)
    if moment is None:
        raise ConfigError(
            "--from must be start, end, an offset, -N, a date and time, @MS, or a time ago (30m), got "
            f"{text!r}"
        )
    return Start(Where.TIME, moment)


def seek(log: Log, consumer: Consumer, start: Start) -> None:
    """Move every assigned partition to ``start``."""
    match start.where:
        case Where.START:
            consumer.seek_to_beginning()
        case Where.END:
            consumer.seek_to_end()
        case Where.TIME:
            consumer.seek_to_time(start.number)
        case Where.OFFSET | Where.LAST:
            for assigned in consumer.assignment():
                if start.where is Where.LAST:
                    partition = log.describe_topic(assigned.topic).partitions[assigned.partition]
                    consumer.seek(assigned, _offset_of_last_records(log, assigned, partition, start.number))
                else:
                    _seek_offset(log, consumer, assigned, start.number)


def _seek_offset(log: Log, consumer: Consumer, place: TopicPartition, offset: int) -> None:
    """Seek a partition to ``offset``, clamped to the partition's valid range.

    Without clamping, the consumer would raise OffsetOutOfRange.
    """
    partition = log.describe_topic(place.topic).partitions[place.partition]
    consumer.seek(place, max(partition.start_offset, min(offset, partition.committed)))


def _ignore_missed_tombstones(consumer: Consumer) -> None:
    """Turn off the consumer's check that compaction has removed no unread tombstones.

    The check matters only to a consumer that resumes an earlier read, which this command does not do.
    """
    # Imported here, because importing the client would slow down the start of every command.
    from raftlog.api.extension import ignore_missed_tombstones

    ignore_missed_tombstones(consumer)


def _offset_of_last_records(
    log: Log, name: TopicPartition, partition: PartitionDescription, count: int
) -> int:
    """Return the offset at which the last ``count`` records of a partition begin.

    Transaction markers and aborted records also use up offsets. In partitions that contain them, the offset
    is found by reading the records.
    """
    first = partition.start_offset
    end = partition.committed
    has_gaps = partition.records != end - first

    # Read the last ``span`` offsets, and double the span until it holds enough records.
    span = count
    while count and has_gaps:
        begin = max(end - span, first)
        with log.consumer(assign=[name]) as reader:
            _ignore_missed_tombstones(reader)
            reader.seek(name, begin)
            chunks = _skip_unreadable_batches(reader, partial(_read_to_end, reader), lambda _: None)
            offsets = deque((record.offset for record in chain.from_iterable(chunks)), maxlen=count)
        if len(offsets) == count:
            return offsets[0]
        if begin == first:
            return first
        span *= 2

    return max(end - count, first)


def _follow(consumer: Consumer) -> Iterator[list[Record]]:
    while not is_stdout_pipe_closed():
        yield consumer.poll(timeout=POLL_S)


def _read_to_end(consumer: Consumer, chunk: list[Record] | None = None) -> Iterator[list[Record]]:
    """Yield lists of records up to the current end. If an error occurs, yield the records read so far before
    raising it.

    Args:
        chunk: The list to fill and yield, which is reused each time. Through it, the caller can see the
            records that have been read but not yet yielded.
    """
    chunk = [] if chunk is None else chunk
    try:
        for record in consumer.records(until="end"):
            chunk.append(record)
            if len(chunk) == CHUNK_RECORDS:
                yield chunk
                chunk.clear()
    except RaftlogError:
        yield chunk
        chunk.clear()
        raise
    yield chunk
    chunk.clear()


def _skip_unreadable_batches(
    consumer: Consumer, read: Callable[[], Iterator[list[Record]]], report: Callable[[str], None]
) -> Iterator[list[Record]]:
    """Yield the records from ``read``. At each unreadable batch, report it, seek past it and continue."""
    while True:
        try:
            yield from read()
        except CorruptBatch as error:
            if "next_offset" not in error.details:
                raise
            report(f"skipped: {error.message}")
            consumer.seek((error.topic, error.partition), error.next_offset)
        else:
            return


class Output:
    """Prints records to stdout.

    Args:
        formatter: Converts a record to the bytes to print.
        count: The maximum number of records to print, or None for no limit.
    """

    def __init__(self, formatter: Formatter, count: int | None) -> None:
        self._formatter = formatter
        self.remaining = count
        self.chunk_count = 0
        self.last: list[Record] = []
        """The records that were most recently passed to stdout. Ctrl-C may have interrupted that write; see
        ``has_written_last``.
        """
        self._bytes = 0
        self._bytes_written: list[int] = []

    def print(self, records: list[Record]) -> list[Record]:
        """Print records up to the limit, and return the ones that were printed.

        The output is flushed, so that a reader sees the records immediately.
        """
        wanted = records if self.remaining is None else records[: self.remaining]
        if wanted:
            out = stdout().buffer
            data = b"".join(map(self._formatter, wanted))
            if stdout().isatty():  # Escape control sequences in the records, which a terminal would execute.
                data = for_terminal(data)
            self._bytes_written.clear()
            # Set both in one statement, because ``has_written_last`` is read after Ctrl-C.
            self._bytes, self.last = len(data), wanted
            # ``extend(map(...))`` writes the data and records the byte count without running Python code in
            # between, so Ctrl-C cannot separate the two steps.
            self._bytes_written.extend(map(out.write, (data,)))
            out.flush()
        if self.remaining is not None:
            self.remaining -= len(wanted)
        return wanted

    @property
    def has_written_last(self) -> bool:
        """Whether all records in ``last`` were written, at least to the stream's buffer."""
        return self._bytes_written == [self._bytes]

    def print_all(
        self, chunks: Iterable[list[Record]], printed: Callable[[list[Record]], None] = lambda _: None
    ) -> None:
        """Print chunks until the limit is reached. After each chunk, call ``printed`` with the records that
        were printed.
        """
        if self.remaining == 0:
            return
        for chunk in chunks:
            printed(self.print(chunk))
            self.chunk_count += 1
            if self.remaining == 0:
                return

"""``raftlog produce``: writes each line of stdin as a record.

``lines`` parses the input, and ``progress`` tells the user when records are not acknowledged.
"""

from __future__ import annotations

import os
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from typing import TYPE_CHECKING, Annotated, Final, Literal

import msgspec
import typer

from raftlog.cli.advice import suggest
from raftlog.cli.csv_layout import SEPARATORS
from raftlog.cli.csv_rows import Rows
from raftlog.cli.csv_types import ColumnTypes
from raftlog.cli.flags import flag_option
from raftlog.cli.format import unescape
from raftlog.cli.interrupts import warn_if_interrupted
from raftlog.cli.json_records import json_records, partitions_needed
from raftlog.cli.json_values import JsonLines, warn_if_json_input
from raftlog.cli.lines import (
    BadLine,
    Line,
    MissingSeparator,
    TextLines,
    parse_timestamp_ms,
    split_lines,
)
from raftlog.cli.progress import Progress
from raftlog.cli.sent_lines import SentLines
from raftlog.cli.session import ClusterOption, connected, explain, say
from raftlog.cli.time_column import TimeColumn
from raftlog.cli.topics import TopicArgument
from raftlog.errors import (
    ConfigError,
    DeliveryFailed,
    InvalidRecord,
    RaftlogError,
    RecordTooLarge,
    UnknownPartition,
)
from raftlog.record.partitioner import murmur2

if TYPE_CHECKING:
    from raftlog.api.log import Log
    from raftlog.client.producer.sync_producer import Producer

_KEYS_CHECKED: Final = 1_000
"""How many keys of an import are compared with the partitions that they would choose."""

__all__ = ["Line", "MissingSeparator", "parse_header", "produce", "split_lines"]


def produce(
    ctx: typer.Context,
    topic: TopicArgument,
    cluster: ClusterOption = "default",
    key_separator: Annotated[
        str | None,
        typer.Option(
            "--key-separator",
            "-K",
            metavar="TEXT",
            help=r"Split each line into key and value at the first TEXT (\t: tab).",
        ),
    ] = None,
    key: Annotated[
        str | None,
        typer.Option(
            "--key",
            "-k",
            help="Use this key for every record. With --csv or --jsonl, the column or field that holds "
            "the keys.",
        ),
    ] = None,
    partition: Annotated[
        int | None,
        typer.Option("--partition", "-p", min=0, help="The partition to write to. Default: chosen by key."),
    ] = None,
    header: Annotated[
        list[str] | None, typer.Option("--header", "-H", metavar="NAME=VALUE", help="A header. Repeatable.")
    ] = None,
    json: Annotated[
        bool,
        flag_option(
            "--json",
            "-J",
            help="Each line is a record in the format of `consume --json`, kcat or rpk. Its key, headers "
            "and timestamp are kept, and so is its partition unless you pass --partition or "
            "--by-key. All records go to TOPIC.",
        ),
    ] = False,
    jsonl: Annotated[
        bool, flag_option("--jsonl", help="Each line is a record's value, and must be valid JSON.")
    ] = False,
    csv: Annotated[
        bool,
        flag_option(
            "--csv",
            help="The input is CSV with a header row. Each row becomes a JSON object whose values are "
            "strings, unless you pass --typed.",
        ),
    ] = False,
    typed: Annotated[
        bool,
        flag_option(
            "--typed",
            help="With --csv: write numbers, booleans and nulls, with one type for each column. The whole "
            "input is read first. A column with values such as 00501 or 1,234 is written as strings.",
        ),
    ] = False,
    timestamp: Annotated[
        str | None,
        typer.Option(
            "--timestamp",
            metavar="TIME",
            help="The timestamp of every record, such as 2024-03-15. Pass 0 for a lookup table, so that "
            "records of any age can be joined with it. Default: now.",
        ),
    ] = None,
    time: Annotated[
        str | None,
        typer.Option(
            "--time",
            metavar="COLUMN",
            help="With --csv or --jsonl: the column or field that holds the timestamps, such as "
            "2024-03-15T09:00+01:00, 15 Mar 2024, 15.03.2024 or a Unix time. The default zone is UTC. A date "
            "such as 05/06/2024 needs --time-format, unless another date shows whether the day comes first.",
        ),
    ] = None,
    time_format: Annotated[
        str | None,
        typer.Option(
            "--time-format",
            metavar="FORMAT",
            help="With --time: the format of all times, in the codes of Python's strptime, such as "
            "'%d/%m/%Y %H:%M'. Default: detected.",
        ),
    ] = None,
    separator_name: Annotated[
        str | None,
        typer.Option(
            "--separator",
            metavar="NAME",
            help=f"With --csv: the cell separator ({', '.join(SEPARATORS)}). Default: detected.",
        ),
    ] = None,
    header_line: Annotated[
        int | None,
        typer.Option(
            "--header-line",
            metavar="N",
            min=1,
            help="With --csv: the number of the line that has the column names. The lines above it are "
            "skipped. Default: the first line, unless it is clearly a title or a comment.",
        ),
    ] = None,
    spaces: Annotated[
        Literal["keep", "trim"] | None,
        typer.Option(
            "--spaces",
            help="With --csv: keep or trim the spaces around cells. Spaces within quotes always stay. "
            "Default: trim if the header and the first rows have a space after their separators.",
        ),
    ] = None,
    by_key: Annotated[
        bool,
        flag_option("--by-key", help="With --json: ignore the records' partitions, and partition by key."),
    ] = False,
    compression: Annotated[
        Literal["none", "lz4", "zstd"], typer.Option("--compression", "-z", help="Compression codec.")
    ] = "lz4",
    quiet: Annotated[
        bool, flag_option("--quiet", "-q", help="Do not print the number of records written.")
    ] = False,
) -> None:
    """Write each line of stdin as a record, and wait until a majority of replicas has acknowledged all of
    them.

    Lines are treated as bytes, usually UTF-8. A leading byte-order mark is removed. An invalid line stops the
    command, with an error that gives the line number and the number of records written before it. If stdin is
    a file, the partition numbers in --json records and the order of day and month in dates are checked before
    anything is written.

    The command fails if it cannot connect when it starts. If the brokers become unreachable later, it waits,
    and stops reading once its buffer is full. If the brokers reject a record, the command stops with an error
    that says which lines were written.

    With --csv, a title or comments above the header are skipped and reported. If the separator or the header
    line is ambiguous, nothing is written. Spaces around column names are removed, rows with only empty cells
    are skipped, and a row with the wrong number of cells stops the command. Spaces around cells are trimmed
    if the header has a space after each separator, and the first 50 rows after at least half of theirs.
    Otherwise they are kept, with a warning. With --typed, the input is first copied to a temporary file, and
    --key spells integers and booleans as regroup does, so TRUE gives the key true.

    --time accepts Unix times in seconds, milliseconds, microseconds or nanoseconds, and dates that begin with
    the year, name the month in English, or end with the year. Other forms, such as a two-digit year, need
    --time-format, and names of zones such as CET are not accepted. All dates must have the day and the month
    in the same order, which the command reports. It looks for that order in the whole file if stdin is a file
    whose first time is such a date, and otherwise in the earlier rows and the next 50. In the second case, a
    date in the other order stops the command.
    """
    # Imported here, because importing the client would slow down the start of every command.
    from raftlog.client.cluster.outages import ENDLESS_DELIVERY

    if key is not None and key_separator is not None:
        raise typer.BadParameter("--key and --key-separator are mutually exclusive")
    if key_separator == "":
        raise typer.BadParameter("--key-separator must not be empty")
    if json and (key is not None or key_separator is not None or header):
        raise typer.BadParameter(
            "--json cannot be used with --key, --key-separator or --header, because JSON records have "
            "their own keys and headers"
        )
    if csv and (json or key_separator is not None):
        raise typer.BadParameter("--csv cannot be used with --json or --key-separator")
    if jsonl and (csv or json or key_separator is not None):
        raise typer.BadParameter("--jsonl cannot be used with --csv, --json or --key-separator")
    if not csv and ((time is not None and not jsonl) or separator_name is not None):
        raise typer.BadParameter("--separator requires --csv, and --time requires --csv or --jsonl")
    if header_line is not None and not csv:
        raise typer.BadParameter("--header-line requires --csv")
    if spaces is not None and not csv:
        raise typer.BadParameter("--spaces requires --csv")
    if typed and not csv:
        raise typer.BadParameter("--typed requires --csv")
    if timestamp is not None and (json or time is not None):
        raise typer.BadParameter("--timestamp cannot be used with --time or --json")
    if time_format is not None and time is None:
        raise typer.BadParameter("--time-format requires --time")
    if separator_name is not None and separator_name not in SEPARATORS:
        raise typer.BadParameter(f"--separator must be one of {', '.join(SEPARATORS)}")
    if by_key and (not json or partition is not None):
        raise typer.BadParameter("--by-key requires --json, and cannot be used with --partition")
    headers = tuple(map(parse_header, header or []))
    fixed_key = (
        None if key is None or csv or jsonl else os.fsencode(key)
    )  # ``fsencode`` recovers the exact bytes that the shell passed.
    separator = None if key_separator is None else unescape(key_separator)
    times = TimeColumn(time_format, say)
    fixed_ms = None if timestamp is None else _parse_timestamp(timestamp)
    stream = sys.stdin.buffer
    types: ColumnTypes | None = None

    def read_lines() -> TextLines:
        return TextLines(stream, universal_newlines=csv or json or jsonl, keep_endings=csv)

    def read_rows(warn: Callable[[str], None]) -> Rows | JsonLines:
        if jsonl:
            return JsonLines(read_lines(), key, time, warn, times)
        cell_separator = SEPARATORS.get(separator_name or "")
        trims = None if spaces is None else spaces == "trim"
        return Rows(
            read_lines(),
            cell_separator,
            key,
            time,
            header_line,
            warn,
            trims_spaces=trims,
            times=times,
            types=types,
        )

    names_partitions = json and partition is None and not by_key
    count = empty = 0
    placed_keys: list[tuple[bytes, int]] = []
    was_sending = False
    with (
        ExitStack() as files,
        connected(ctx, cluster, explain=False) as log,
        Progress(say, lambda: explain(log)) as progress,
        log.producer(compression=compression, **ENDLESS_DELIVERY) as producer,
        warn_if_interrupted(lambda: _describe_interruption(producer, count, was_sending)),
    ):
        # Check the partition numbers in advance only if stdin is a file, because that requires reading the
        # input twice.
        if names_partitions and stream.seekable():
            _check_partitions(log, topic, partitions_needed(stream))
        if typed:
            # Inferring the column types needs an extra pass over the input, so copy the input to a temporary
            # file, which can be read twice and does not grow. The copy may take long, so first fail if the
            # topic does not exist.
            log.describe_topic(topic)
            stream = files.enter_context(tempfile.TemporaryFile())
            shutil.copyfileobj(sys.stdin.buffer, stream)
            stream.seek(0)
            rows = read_rows(lambda message: None).untimed()
            types = ColumnTypes(((at, msgspec.json.decode(row.value or b"")) for at, row, _ in rows), say)
            stream.seek(0)
            if not quiet:
                say(f"columns: {types}")
        if time is not None and stream.seekable():
            start = stream.tell()
            times.scan(read_rows(lambda message: None).untimed())
            stream.seek(start)
        if sys.stdin.isatty() and not typed:
            log.describe_topic(topic)  # Fail on an unknown topic before the user types anything.
            if not quiet:
                say("each line that you type becomes a record; press Ctrl-D to finish")
        lines: Iterable[Line]
        # ``source`` is the reader of the input. It is kept in a variable because ``source.number`` is needed
        # later, to tell which input line a record came from.
        source: Rows | JsonLines | TextLines
        if csv or jsonl:
            lines = source = read_rows(say)
        elif json:
            lines = json_records(source := read_lines())
        else:
            lines = warn_if_json_input(split_lines(source := read_lines(), separator), key, say)
        sent, has_failures = SentLines(), producer._core.sender.failed.has_unreported
        try:
            for line in lines:
                # If an earlier record has failed, flush now, which raises that record's error. Waiting for
                # the final flush is not enough, because input from a pipe may never end.
                if has_failures():
                    producer.flush()
                to = line.partition if partition is None and not by_key else partition
                progress.is_sending = True
                progress.latest = producer.send(
                    topic,
                    line.value,
                    key=fixed_key if fixed_key is not None else line.key,
                    headers=line.headers or headers,
                    partition=to,
                    timestamp_ms=line.timestamp_ms if fixed_ms is None else fixed_ms,
                )
                count += 1
                sent.add(source.number, progress.latest)
                progress.is_sending = False
                empty += line.value == b""
                if names_partitions and line.key and to is not None and len(placed_keys) < _KEYS_CHECKED:
                    placed_keys.append((line.key, to))
            if not count:
                log.describe_topic(topic)  # Report a mistyped topic name even if the input is empty.
            producer.flush()
            if placed_keys:
                _warn_of_other_partition_count(log, topic, placed_keys)
        except (KeyboardInterrupt, SystemExit):
            was_sending, progress.is_sending = progress.is_sending, False
            # Wait without a timeout: the watchdog in ``interrupts`` ends the process if this takes too long.
            producer._wait_for_all(None)
            raise
        except DeliveryFailed as error:
            written = count - int(error.details.get("count", 0))
            hint = f"{written} of {count} records were written; {sent.describe_failures()}"
            raise DeliveryFailed(error.message, hint=hint) from error
        except RaftlogError as error:
            is_bad_line = isinstance(error, InvalidRecord | RecordTooLarge | UnknownPartition)
            if not (is_bad_line or (count and progress.is_sending)):
                raise
            # ``send`` has ended, so clear ``is_sending`` now. Flushing the producer afterwards may block too.
            progress.is_sending = False
            if names_partitions and isinstance(error, UnknownPartition):
                error = UnknownPartition(error.message, hint=_too_few_partitions_hint(topic, "N"))
            written = _flush_and_count_acknowledged(producer, count)
            failures = f"; {sent.describe_failures()}" if written < count else ""
            kind = BadLine if is_bad_line else type(error)
            raise _line_error(kind, error, source.number, written, failures) from error
        finally:
            progress.is_sending = False
    if not quiet:
        noted = f", {empty} of them empty" if empty and not json else ""
        typer.echo(f"{count} record{'' if count == 1 else 's'} acknowledged{noted}", err=True)


def parse_header(text: str) -> tuple[str, bytes]:
    """Parse a header that is written as ``NAME=VALUE``.

    Raises:
        ConfigError: The name or the "=" is missing.
    """
    name, equals, value = text.partition("=")
    if not equals or not name:
        raise ConfigError(f"a header must be written as NAME=VALUE, got {text!r}")
    return name, os.fsencode(value)


def _parse_timestamp(text: str) -> int:
    try:
        return 0 if text == "0" else parse_timestamp_ms(text)
    except ValueError as error:
        raise typer.BadParameter(f"--timestamp must be 0 or a time: {error}") from None


def _check_partitions(log: Log, topic: str, needed: int) -> None:
    """Check that the topic has at least ``needed`` partitions, before any record is sent.

    Raises:
        UnknownPartition: The topic has too few partitions.
    """
    if needed <= 1:
        return
    there = len(log.describe_topic(topic).partitions)
    if there < needed:
        raise UnknownPartition(
            f"the records refer to partitions up to {needed - 1}, but topic {topic!r} has only {there}: "
            "nothing was written",
            hint=_too_few_partitions_hint(topic, str(needed)),
        )


def _warn_of_other_partition_count(log: Log, topic: str, placed_keys: list[tuple[bytes, int]]) -> None:
    """Warn if imported records were partitioned by key for a topic with fewer partitions."""
    hashes = [(murmur2(key) & 0x7FFFFFFF, partition) for key, partition in placed_keys]

    def fits(count: int) -> bool:
        return all(key_hash % count == partition for key_hash, partition in hashes)

    there = len(log.describe_topic(topic).partitions)
    if not fits(there) and any(map(fits, range(1, there))):
        say(
            f"warning: the records kept their partitions, but topic {topic!r} has more partitions than their "
            "source, so new records with the same keys will go to other partitions: recreate the topic, and "
            "import them with --by-key"
        )


def _too_few_partitions_hint(topic: str, count: str) -> str:
    alter = suggest("raftlog topics alter", topic, partitions=count)
    return f"pass --by-key to partition by key instead, or add partitions with {alter}"


def _describe_interruption(producer: Producer, count: int, was_sending: bool) -> str:
    """Return the message that tells the user which records were written, when the command is interrupted
    after sending ``count`` records.
    """
    missing = min(producer._count_unacknowledged(), count)
    text = f"{count - missing} record{'' if count - missing == 1 else 's'} acknowledged"
    if missing:
        text += f", and {missing} unacknowledged, which may or may not have been written"
    if was_sending:
        text += "; the next one was being sent"
    return f"{text}; the rest of the input was not sent"


def _line_error(
    kind: type[RaftlogError], error: RaftlogError, number: int, written: int, failures: str
) -> RaftlogError:
    """Return the error for a rejected input line, with a hint that says how many records were written before
    it.
    """
    message = error.message if isinstance(error, BadLine) else f"line {number}: {error.message}"
    before = f"{written} record{' was' if written == 1 else 's were'} written before it{failures}"
    return kind(message, hint=f"{error.hint}; {before}" if error.hint else before)


def _flush_and_count_acknowledged(producer: Producer, count: int) -> int:
    """Flush the producer, and return how many of the ``count`` sent records were acknowledged."""
    try:
        producer.flush()
    except DeliveryFailed as error:
        return count - int(error.details.get("count", 0))
    return count

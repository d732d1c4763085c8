"""``raftlog produce``: writes each line of stdin as a record.

``lines`` parses the input, and ``progress`` tells the user when records are not acknowledged.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from raftlog.cli.csv_rows import SEPARATORS, Rows
from raftlog.cli.format import unescape
from raftlog.cli.interrupts import at_stake
from raftlog.cli.json_records import json_records, partitions_needed
from raftlog.cli.json_values import json_values, warn_of_json
from raftlog.cli.lines import (
    BadLine,
    Line,
    MissingSeparator,
    TextLines,
    split_lines,
)
from raftlog.cli.progress import Progress
from raftlog.cli.session import ClusterOption, connected, explain, say
from raftlog.cli.topics import TopicArgument
from raftlog.errors import (
    ConfigError,
    DeliveryFailed,
    InvalidRecord,
    RaftlogError,
    RecordTooLarge,
    UnknownPartition,
)
from raftlog.telemetry.visible import shell_command

if TYPE_CHECKING:
    from raftlog.client.log import Log
    from raftlog.client.sync.producer import Producer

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
            help="The same key for every record; with --csv or --jsonl the column or field with the keys.",
        ),
    ] = None,
    partition: Annotated[
        int | None,
        typer.Option("--partition", "-p", min=0, help="The partition to write to; by key if not given."),
    ] = None,
    header: Annotated[
        list[str] | None, typer.Option("--header", "-H", metavar="NAME=VALUE", help="A header. Repeatable.")
    ] = None,
    json: Annotated[
        bool,
        typer.Option(
            "--json",
            "-J",
            help="Each line is a record as `consume --json`, kcat or rpk write it: with key, headers, time "
            "and, unless --partition or --by-key says otherwise, partition. The topic is TOPIC.",
        ),
    ] = False,
    jsonl: Annotated[
        bool, typer.Option("--jsonl", help="Each line is a record's value, and is checked to be JSON.")
    ] = False,
    csv: Annotated[
        bool,
        typer.Option(
            "--csv",
            help="The input is a table whose first row names the columns. Each row becomes a JSON object; "
            "cells stay text.",
        ),
    ] = False,
    time: Annotated[
        str | None,
        typer.Option("--time", metavar="COLUMN", help="With --csv or --jsonl: the records' times."),
    ] = None,
    separator_name: Annotated[
        str | None,
        typer.Option(
            "--separator",
            metavar="NAME",
            help=f"With --csv: what is between two cells, {', '.join(SEPARATORS)}; found if not given.",
        ),
    ] = None,
    by_key: Annotated[
        bool, typer.Option("--by-key", help="With --json: choose partitions anew, by key.")
    ] = False,
    compression: Annotated[
        Literal["none", "lz4", "zstd"], typer.Option("--compression", "-z", help="Codec of batches.")
    ] = "lz4",
    quiet: Annotated[bool, typer.Option("--quiet", "-q", help="Do not say how many were written.")] = False,
) -> None:
    """Write each line of stdin as a record, and wait until a majority of replicas has acknowledged all of
    them.

    Lines are treated as bytes, usually UTF-8. A leading byte-order mark is removed. An invalid line stops the
    command, with an error that gives the line number and the number of records written before it. If stdin is
    a file, the partition numbers in --json records are checked before anything is written.
    """
    if key is not None and key_separator is not None:
        raise typer.BadParameter("--key and --key-separator exclude each other")
    if key_separator == "":
        raise typer.BadParameter("--key-separator is empty")
    if json and (key is not None or key_separator is not None or header):
        raise typer.BadParameter("--json has keys and headers of its own")
    if csv and (json or key_separator is not None):
        raise typer.BadParameter("--csv excludes --json and --key-separator")
    if jsonl and (csv or json or key_separator is not None):
        raise typer.BadParameter("--jsonl excludes --csv, --json and --key-separator")
    if not csv and ((time is not None and not jsonl) or separator_name is not None):
        raise typer.BadParameter("--time and --separator go with --csv, and --time with --jsonl too")
    if separator_name is not None and separator_name not in SEPARATORS:
        raise typer.BadParameter(f"--separator is one of {', '.join(SEPARATORS)}")
    if by_key and (not json or partition is not None):
        raise typer.BadParameter("--by-key goes with --json, and not with --partition")
    headers = tuple(map(parse_header, header or []))
    fixed_key = (
        None if key is None or csv or jsonl else os.fsencode(key)
    )  # ``fsencode`` recovers the exact bytes that the shell passed.
    separator = None if key_separator is None else unescape(key_separator)
    source = TextLines(sys.stdin.buffer, any_end=csv or json or jsonl)
    names_partitions = json and partition is None and not by_key
    count = empty = 0
    is_amid_send = False
    with (
        connected(ctx, cluster, explain=False) as log,
        Progress(say, lambda: explain(log)) as progress,
        log.producer(compression=compression) as producer,
        at_stake(lambda: _loss(producer, count, is_amid_send)),
    ):
        if names_partitions and sys.stdin.buffer.seekable():  # A file can be read twice, but a pipe cannot.
            _check_partitions(log, topic, partitions_needed(sys.stdin.buffer))
        if sys.stdin.isatty():
            log.describe_topic(topic)  # Fail on an unknown topic before the user types anything.
            if not quiet:
                say("each line that you type becomes a record; Ctrl-D ends")
        lines: Iterable[Line]
        if csv:
            lines = Rows(source, SEPARATORS.get(separator_name or ""), key, time)
        elif jsonl:
            lines = json_values(source, key, time, say)
        elif json:
            lines = json_records(source)
        else:
            lines = warn_of_json(split_lines(source, separator), key, say)
        try:
            for line in lines:
                to = line.partition if partition is None and not by_key else partition
                progress.is_sending = True
                progress.latest = producer.send(
                    topic,
                    line.value,
                    key=fixed_key if fixed_key is not None else line.key,
                    headers=line.headers or headers,
                    partition=to,
                    timestamp_ms=line.timestamp_ms,
                )
                count += 1
                progress.is_sending = False
                empty += line.value == b""
            if not count:
                log.describe_topic(topic)  # Report a mistyped topic name even if the input is empty.
            producer.flush()
        except (KeyboardInterrupt, SystemExit):
            is_amid_send, progress.is_sending = progress.is_sending, False
            # Wait without a timeout: the watchdog in ``interrupts`` ends the process if this takes too long.
            producer._wait_for_all(None)
            raise
        except DeliveryFailed as error:
            written = count - int(error.details.get("count", 0))
            raise DeliveryFailed(error.message, hint=f"{written} of {count} were") from error
        except (InvalidRecord, RecordTooLarge, UnknownPartition) as error:
            # Reset the flag now, because the flush in ``_written`` may block too.
            progress.is_sending = False
            if names_partitions and isinstance(error, UnknownPartition):
                error = UnknownPartition(error.message, hint=_more_partitions(topic, "N"))
            raise _stopped(error, source.number, _written(producer, count)) from error
        finally:
            progress.is_sending = False
    if not quiet:
        if isinstance(lines, Rows) and lines.above:
            say(f"{lines.above} line{'' if lines.above == 1 else 's'} above the header left out")
        noted = f", {empty} of them empty" if empty and not json else ""
        typer.echo(f"{count} record{'' if count == 1 else 's'} acknowledged{noted}", err=True)


def parse_header(text: str) -> tuple[str, bytes]:
    """Parse a header that is written as ``NAME=VALUE``.

    Raises:
        ConfigError: The name or the "=" is missing.
    """
    name, equals, value = text.partition("=")
    if not equals or not name:
        raise ConfigError(f"{text!r} is not NAME=VALUE")
    return name, os.fsencode(value)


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
            f"the records name partitions up to {needed - 1}, and topic {topic!r} has {there}: "
            "nothing was written",
            hint=_more_partitions(topic, str(needed)),
        )


def _more_partitions(topic: str, count: str) -> str:
    alter = shell_command("raftlog topics alter", topic, partitions=count)
    return f"--by-key chooses partitions by key instead, {alter} gives the topic more"


def _loss(producer: Producer, count: int, is_amid_send: bool) -> str:
    """Describe what happened to the input of a command that was interrupted after sending ``count``
    records.
    """
    missing = min(producer._count_unacknowledged(), count)
    text = f"{count - missing} record{'' if count - missing == 1 else 's'} acknowledged"
    if missing:
        text += f", and {missing} not, which may or may not be written"
    if is_amid_send:
        text += "; the next one was being sent"
    return f"{text}; any further input is not sent"


def _stopped(error: RaftlogError, number: int, written: int) -> RaftlogError:
    """Return the error for a rejected input line, with a hint that says how many records were written before
    it.
    """
    message = error.message if isinstance(error, BadLine) else f"line {number}: {error.message}"
    before = f"{written} record{' was' if written == 1 else 's were'} written before it"
    return BadLine(message, hint=f"{error.hint}; {before}" if error.hint else before)


def _written(producer: Producer, count: int) -> int:
    """Flush the producer, and return how many of the ``count`` sent records were acknowledged."""
    try:
        producer.flush()
    except DeliveryFailed as error:
        return count - int(error.details.get("count", 0))
    return count

"""``raftlog produce``: writes each line of stdin as a record.

``produce_input`` reads the input, ``produce_sending`` sends it, and ``progress`` tells the user when records
are not acknowledged.
"""

import os
import sys
from collections.abc import Callable
from contextlib import ExitStack
from typing import Annotated, Literal

import typer

from raftlog.cli.csv_layout import SEPARATORS
from raftlog.cli.flags import flag_option
from raftlog.cli.interrupts import warn_if_interrupted
from raftlog.cli.json_records import partitions_needed
from raftlog.cli.lines import (
    BadLine,
    parse_timestamp_ms,
)
from raftlog.cli.produce_input import InputFormat, InputReader
from raftlog.cli.produce_sending import Destination, Upload, check_partitions
from raftlog.cli.progress import Progress
from raftlog.cli.session import ClusterOption, connected, explain, say
from raftlog.cli.topics import TopicArgument
from raftlog.errors import (
    ConfigError,
)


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
            "input is read first. A column with values such as 00501 is written as strings. A column of "
            "numbers with an odd cell is an error. In a file with semicolons, 12,5 is a number.",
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
    yes: Annotated[
        bool,
        flag_option(
            "--yes",
            "-y",
            help="Write the input even if it looks like a mistake, such as a whole JSON list or, with "
            "--typed, a column of numbers with an odd cell.",
        ),
    ] = False,
) -> None:
    """Write each line of stdin as a record, and wait until a majority of replicas has acknowledged all of
    them.

    Lines are treated as bytes. With --csv, --json or --jsonl, they must be UTF-8. A leading byte-order mark
    is removed. An invalid line stops the command, with an error that gives the line number and the number of
    records written before it. If stdin is a file, the partition numbers in --json records and the order of
    day and month in dates are checked before anything is written.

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

    input_format = InputFormat(
        json=json,
        jsonl=jsonl,
        csv=csv,
        key=key,
        key_separator=key_separator,
        has_headers=bool(header),
        time=time,
        time_format=time_format,
        separator_name=separator_name,
        header_line=header_line,
        spaces=spaces,
        typed=typed,
        is_confirmed=yes,
    )
    _check_options(
        json=json,
        has_timestamp=timestamp is not None,
        has_time=time is not None,
        has_partition=partition is not None,
        by_key=by_key,
    )

    headers = tuple(map(parse_header, header or []))
    reader = InputReader(sys.stdin.buffer, input_format)
    fixed_ms = None if timestamp is None else _parse_timestamp(timestamp)
    keeps_partitions = json and partition is None and not by_key
    destination = Destination(
        topic=topic,
        partition=partition,
        keeps_partitions=keeps_partitions,
        key=input_format.fixed_key,
        headers=headers,
        timestamp_ms=fixed_ms,
    )

    with (
        ExitStack() as files,
        connected(ctx, cluster, explain=False) as log,
        Progress(say, lambda: explain(log)) as progress,
        # With ENDLESS_DELIVERY, the producer waits out any outage instead of failing records.
        log.producer(compression=compression, **ENDLESS_DELIVERY) as producer,
        warn_if_interrupted((upload := Upload(log, producer, progress, destination)).describe_interruption),
    ):
        # Check the partition numbers in advance only if stdin is a file, because that requires reading the
        # input twice.
        if keeps_partitions and sys.stdin.buffer.seekable():
            check_partitions(log, topic, partitions_needed(sys.stdin.buffer))

        tell = (lambda message: None) if quiet else say
        if typed:
            log.describe_topic(topic)  # Fail on an unknown topic before the whole input is copied.
            _infer_types(reader, files, tell, is_confirmed=yes)
        elif sys.stdin.isatty():
            log.describe_topic(topic)  # Fail on an unknown topic before the user types anything.
            tell("each line that you type becomes a record; press Ctrl-D to finish")

        # If the input is a file, find out whether its dates begin with the day or the month before writing.
        reader.scan_times()
        upload.run(reader)

    if not quiet:
        _print_count(upload, mentions_empty=not json)


def _check_options(
    *, json: bool, has_timestamp: bool, has_time: bool, has_partition: bool, by_key: bool
) -> None:
    """Reject the options for timestamps and partitions that contradict each other."""
    if has_timestamp and (json or has_time):
        raise typer.BadParameter("--timestamp cannot be used with --time or --json")
    if by_key and (not json or has_partition):
        raise typer.BadParameter("--by-key requires --json, and cannot be used with --partition")


def _print_count(upload: Upload, *, mentions_empty: bool) -> None:
    empty = f", {upload.empty_count} of them empty" if upload.empty_count and mentions_empty else ""
    typer.echo(f"{upload.count} record{'' if upload.count == 1 else 's'} acknowledged{empty}", err=True)


def _infer_types(
    reader: InputReader, files: ExitStack, tell: Callable[[str], None], *, is_confirmed: bool
) -> None:
    """Choose and report the columns' types. Raise BadLine if one is in doubt, unless ``is_confirmed``."""
    types = reader.infer_types(files)
    if types.doubts and not is_confirmed:
        raise BadLine(
            f"nothing was written, because {'; '.join(types.doubts)}",
            hint="save numbers in the form 1234.5, or pass --yes to write the columns as described",
        )
    tell(f"columns: {types}")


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

"""Converts the values that ``raftlog produce --time`` names into timestamps.

All dates of one input have their day and month in the same order. A date that is valid in only one order,
such as ``15/03/2024``, proves that order. A date that is valid in both, such as ``05/06/2024``, is accepted
only if a date with the same separator has proved the order. The separator matters because a spreadsheet
rewrites the dates that it understands in its own style, and leaves the others as they were.
"""

import contextlib
import itertools
import re
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

from raftlog.cli.dates import (
    NumericDate,
    Order,
    check_time_format,
    parse_clear_date,
    parse_numeric_date,
    parse_with_format,
)
from raftlog.cli.lines import BadLine, Line, parse_timestamp_ms
from raftlog.util.visible import shell_word

LOOK_AHEAD_ROWS: Final = 50
"""How many rows of piped input to read ahead, in search of a date that shows whether the day or the month
comes first. The number is small, because reading ahead delays the records of a live stream.
"""


class UntimedRow(NamedTuple):
    """A record whose timestamp has not been parsed yet."""

    number: int
    """The line number at which the row ends in the input."""
    record: Line
    time: str | None
    """The row's timestamp as written in the input, or None if ``--time`` was not given."""


class _Proof(NamedTuple):
    order: Order
    row: UntimedRow


class MixedOrders(BadLine):
    """Some dates of the input begin with the day, and others with the month."""


class TimeColumn:
    """Parses the timestamp column of one input file or stream.

    Args:
        time_format: The ``strptime`` format of all times, or None to recognise the common formats.
        warn: Is called once with a message if the order of day and month was inferred for some date.

    Raises:
        ConfigError: The format is invalid.
    """

    def __init__(
        self, time_format: str | None = None, warn: Callable[[str], None] = lambda message: None
    ) -> None:
        if time_format is not None:
            check_time_format(time_format)
        self._format = time_format
        self._warn = warn
        self._order_proofs: dict[str, _Proof] = {}
        """For each date separator, the first date that has shown whether the day or the month comes first."""
        self._has_reported_order = False

    def scan(self, rows: Iterable[UntimedRow]) -> None:
        """Scan a whole file to find out whether its dates put the day or the month first.

        Call this before any record is written. If the first row's date is not of the ambiguous kind that
        starts with two numbers (``05/06/2024``), the scan stops at once, so that the file is not read twice.

        Raises:
            MixedOrders: The file has dates in both orders.
        """
        if self._format is not None:
            return
        try:
            for index, row in enumerate(rows):
                if self._learn_from(row) is None and index == 0:
                    return
        except MixedOrders:
            raise
        except BadLine:
            # Ignore a malformed line during this preliminary scan. The later pass that sends the records
            # reports it.
            return

    def add_timestamps(self, rows: Iterable[UntimedRow]) -> Iterator[tuple[int, Line]]:
        """Parse each row's timestamp, and yield (the row's last line number, the record with its timestamp).

        Raises:
            BadLine: A time is invalid or ambiguous, or contradicts the order of another date.
        """
        unread = iter(rows)
        waiting = deque[UntimedRow]()  # The rows that ``look_ahead`` has read, but that were not yielded yet.

        def look_ahead() -> Iterator[UntimedRow]:
            for later in itertools.islice(unread, LOOK_AHEAD_ROWS - len(waiting)):
                waiting.append(later)
                yield later

        while True:
            row = waiting.popleft() if waiting else next(unread, None)
            if row is None:
                return
            if row.time is None:
                yield row.number, row.record
            else:
                yield row.number, row.record._replace(timestamp_ms=self._parse(row, row.time, look_ahead))

    def _parse(self, row: UntimedRow, text: str, look_ahead: Callable[[], Iterator[UntimedRow]]) -> int:
        """Parse a row's time, and return it in milliseconds since 1970.

        Without a given format, try ISO and Unix times, then dates such as 05/06/2024 that begin with the day
        or the month, and then unambiguous dates such as 31 May 2024. ``look_ahead`` returns the following
        rows, which may show whether the day comes first.
        """
        if self._format is not None:
            try:
                return parse_with_format(text, self._format)
            except ValueError:
                raise BadLine(
                    f"line {row.number}: {text!r} is not a valid time in the format {self._format!r}"
                ) from None

        with contextlib.suppress(ValueError):
            return parse_timestamp_ms(text)
        # ``_learn_from`` parses a date such as 05/06/2024, and records the order of day and month if the date
        # shows it. It returns None for any other form.
        if (date := self._learn_from(row)) is not None:
            return self._choose_reading(row, date, look_ahead)
        if (milliseconds := parse_clear_date(text)) is not None:
            return milliseconds

        raise BadLine(
            f"line {row.number}: {text!r} is not a valid time: write it as 2024-05-31, 31 May 2024 or "
            "2024-05-31 09:00+02:00, or as the seconds, milliseconds, microseconds or nanoseconds since "
            "1970, in 10, 13, 16 or 19 digits",
            hint=_hint_for_invalid(text.strip()),
        )

    def _learn_from(self, row: UntimedRow) -> NumericDate | None:
        """Parse a row's date, and remember whether the day or the month comes first if the date shows that.

        Return the date, or None if it does not begin with a numeric day and month.

        Raises:
            MixedOrders: Another date has proved the opposite order.
        """
        date = parse_numeric_date(row.time or "")
        if date is not None and (order := date.only_order) is not None:
            for proof in self._order_proofs.values():
                if proof.order != order:
                    hint = "write all dates in one order"
                    if self._has_reported_order:
                        hint += ", and check the times of any records written"
                    raise MixedOrders(
                        f"line {row.number}: {row.time!r} begins with the {order}, but {proof.row.time!r} in "
                        f"line {proof.row.number} begins with the {proof.order}",
                        hint=hint,
                    )
            self._order_proofs.setdefault(date.separator, _Proof(order, row))
        return date

    def _choose_reading(
        self, row: UntimedRow, date: NumericDate, look_ahead: Callable[[], Iterator[UntimedRow]]
    ) -> int:
        """Return the time of a date such as 05/06/2024, deciding whether the day or the month comes first.

        ``date.readings`` has the time for each order in which the date is valid. If both are, the order comes
        from a *proof*: another date with the same separator that is valid in only one order, such as
        15/03/2024. If there is none yet, the following rows are searched for one.
        """
        if not date.is_ambiguous:
            return next(iter(date.readings.values()))

        later_rows = look_ahead()
        while date.separator not in self._order_proofs:
            if (later := next(later_rows, None)) is None:
                raise BadLine(
                    f"line {row.number}: {row.time!r} may begin with the day or with the month",
                    hint=f"pass --time-format {shell_word(date.time_format('day'))} for the day, or "
                    f"--time-format {shell_word(date.time_format('month'))} for the month",
                )
            self._learn_from(later)

        proof = self._order_proofs[date.separator]
        if not self._has_reported_order:
            self._has_reported_order = True
            self._warn(
                f"reading dates such as {row.time!r} with the {proof.order} first, because line "
                f"{proof.row.number} has {proof.row.time!r}"
            )
        return date.readings[proof.order]


def _hint_for_invalid(text: str) -> str:
    if not text:
        return "every row needs a time, so remove any rows with totals or units"
    if re.fullmatch(r"\d{5}([.,]\d+)?", text):
        return "if this is a spreadsheet's number of days, format the column as a date and export it again"
    return "or give its format, as in --time-format '%d.%m.%y %H:%M'"

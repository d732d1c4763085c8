"""Log lines that both people and programs can read.

An event is logged with a name and structured fields in addition to its message (:func:`log_event`). Nothing
is logged per record. Depending on the format, a line looks like one of these::

    2026-03-01 12:00:00,123 INFO raftlog.broker: broker 2: orders/0 leads in term 7
    time=2026-03-01T12:00:00.123Z level=info logger=raftlog.broker event=leader_won broker=2 topic=orders …
    {"time": "2026-03-01T12:00:00.123Z", "level": "info", …, "event": "leader_won", "broker": 2, …}
"""

import json
import logging
import logging.handlers
import re
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from raftlog.util.ensure import ensure
from raftlog.util.visible import visible

TEXT: Final = "text"
LOGFMT: Final = "logfmt"
JSON: Final = "json"
FORMATS: Final = (TEXT, LOGFMT, JSON)

FILE_BYTES_MAX: Final = 64 * 1024 * 1024
FILES_KEPT: Final = 3

_UNQUOTED_VALUE: Final = re.compile(r"[^\s=\"\\]+")
"""Matches logfmt values that need no quotes."""
_HANDLER_NAME: Final = "raftlog-handler"


def log_event(
    logger: logging.Logger, level: int, event: str, message: str, *args: object, **fields: object
) -> None:
    """Log one line about an event.

    Args:
        logger: A logger below ``raftlog``.
        level: A level of the logging module.
        event: The event's name in snake_case, which is the same for all events of this kind.
        message: The human-readable message, with placeholders for ``args``.
        fields: Machine-readable fields, such as broker, topic, partition and term.
    """
    if logger.isEnabledFor(level):
        logger.log(level, message, *args, extra={"event": event, "fields": fields}, stacklevel=2)


def _items(record: logging.LogRecord) -> Iterator[tuple[str, Any]]:
    """Yield the (key, value) fields of a structured log line, in order."""
    time = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds")
    yield "time", time.removesuffix("+00:00") + "Z"
    yield "level", record.levelname.lower()
    yield "logger", record.name
    event = getattr(record, "event", None)
    if event is not None:
        yield "event", event
        yield from record.__dict__["fields"].items()
    yield "message", record.getMessage()
    if record.exc_info:
        yield "exception", logging.Formatter().formatException(record.exc_info)


class JsonFormatter(logging.Formatter):
    """Formats each log record as one JSON object on one line."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the record as a line of JSON."""
        return _json(dict(_items(record)))


class LogfmtFormatter(logging.Formatter):
    """Formats log records as ``key=value`` pairs. Values with special characters are quoted as in JSON."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the record as a logfmt line."""
        return " ".join(f"{key}={_quote_if_needed(value)}" for key, value in _items(record))


def _quote_if_needed(value: object) -> str:
    text = str(value)
    return text if _UNQUOTED_VALUE.fullmatch(text) and visible(text) == text else _json(text)


def _json(value: object) -> str:
    """Encode a value as JSON, escaping any characters that a terminal would interpret."""
    encoded = json.dumps(value, default=str, ensure_ascii=False)
    return encoded if visible(encoded) == encoded else json.dumps(value, default=str)


class TextFormatter(logging.Formatter):
    """Formats log records for people to read.

    Continuation lines, such as those of a traceback, are indented, so that no text in them can pass for a log
    line of its own.
    """

    def format(self, record: logging.LogRecord) -> str:
        """Return the log line, followed by the indented traceback if there is one."""
        line, newline, rest = super().format(record).partition("\n")
        return line + (newline + visible(rest, lines=True)).replace("\n", "\n  ")

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802 - it is logging's
        """Return the log line without its traceback, with control characters escaped."""
        record.message = visible(record.message)
        return super().formatMessage(record)


def formatter(log_format: str) -> logging.Formatter:
    """Return the formatter for a log format: "text", "logfmt" or "json"."""
    ensure(log_format in FORMATS, log_format)
    if log_format == JSON:
        return JsonFormatter()
    if log_format == LOGFMT:
        return LogfmtFormatter()
    return TextFormatter("%(asctime)s %(levelname)s %(name)s: %(message)s")


def configure(log_format: str, level: str, file: Path | None) -> None:
    """Configure the loggers below ``raftlog`` in this process. A later call replaces the earlier
    configuration.

    Use this only in raftlog's own processes. Elsewhere, the application configures logging.

    Args:
        log_format: See :func:`formatter`.
        level: The lowest level to log.
        file: A rotated file that receives all lines, while warnings also go to stderr. If None, everything
            goes to stderr.
    """
    logger = logging.getLogger("raftlog")
    logger.setLevel(level)
    logger.propagate = False

    for previous in [handler for handler in logger.handlers if handler.name == _HANDLER_NAME]:
        logger.removeHandler(previous)
        previous.close()

    stderr: logging.Handler = logging.StreamHandler()
    handlers = [stderr]
    if file is not None:
        stderr.setLevel(logging.WARNING)
        handlers.append(
            logging.handlers.RotatingFileHandler(
                file, maxBytes=FILE_BYTES_MAX, backupCount=FILES_KEPT, delay=True, encoding="utf-8"
            )
        )

    for handler in handlers:
        handler.name = _HANDLER_NAME
        handler.setFormatter(formatter(log_format))
        logger.addHandler(handler)

"""The audit log, which records denied operations, failed logins and changes to the security configuration.

A repeated event is logged when it first occurs, and then once a minute with the number of repetitions.
docs/operate/security.md shows the log lines, and docs/operate/monitor.md lists their event names.
"""

import asyncio
import logging
from collections.abc import Mapping
from typing import Final

from raftlog.security.acl_syntax import describe_operation, describe_resource
from raftlog.security.acls import Operation, Resource
from raftlog.security.users import Client
from raftlog.telemetry.logs import log_event

logger = logging.getLogger("raftlog.audit")

REPEAT_S: Final = 60.0
"""The interval at which a repeated event is logged again, with its count."""
LINES_MAX: Final = 1000
"""The maximum number of distinct events that are logged within ``REPEAT_S``. Further events are only
counted.
"""

_NAME_MAX: Final = 249
"""Resource names come from clients, so they are truncated to this length in the log."""


class _Line:
    """An audit log line that may be repeated.

    Attributes:
        suppressed: the number of occurrences that were suppressed since the line was last written.
    """

    __slots__ = ("_arguments", "_event", "_fields", "_level", "_message", "suppressed")

    def __init__(
        self,
        level: int,
        event: str,
        message: str,
        arguments: tuple[object, ...],
        fields: Mapping[str, object],
    ) -> None:
        self._level = level
        self._event = event
        self._message = message
        self._arguments = arguments
        self._fields = fields
        self.suppressed = 0

    def write(self) -> None:
        """Write the line to the log, and reset its count of repetitions."""
        message = self._message
        fields = self._fields
        if self.suppressed:
            message += f" ({self.suppressed} more times)"
            fields = {**fields, "times": self.suppressed}
        log_event(logger, self._level, self._event, message, *self._arguments, **fields)
        self.suppressed = 0


class Audit:
    """Writes the audit log of one broker. Its methods must be called on the event loop.

    Attributes:
        refusals: the number of denials, by operation.
        failed_logins: the number of failed logins.
    """

    def __init__(self) -> None:
        self.refusals: dict[str, int] = {}
        self.failed_logins = 0
        self._lines: dict[object, _Line] = {}
        """The lines that were written within the last REPEAT_S, by deduplication key."""
        self._dropped_events = 0
        self._timer: asyncio.TimerHandle | None = None

    def refused(self, client: Client, operation: Operation, resource: Resource, name: str) -> None:
        """Record that a client was denied an operation."""
        operation_name = describe_operation(operation)
        name = name[:_NAME_MAX]
        self.refusals[operation_name] = self.refusals.get(operation_name, 0) + 1

        # A repeated denial is only counted, and logged later with its count.
        key = client.principal, client.host, operation, resource, name
        if self._should_suppress(key):
            return

        resource_text = _escape_unprintable(" ".join(describe_resource(resource, name)))
        fields = {
            "principal": client.principal,
            "host": client.host,
            "operation": operation_name,
            "resource": resource.name.lower(),
            "name": name,
        }
        arguments = _escape_unprintable(client.principal), client.host, operation_name, resource_text
        line = _Line(logging.INFO, "access_refused", "%s from %s may not %s %s", arguments, fields)
        self._write_first(key, line)

    def login_failed(self, host: str, user: str, mechanism: str, why: str) -> None:
        """Record a failed login. ``user`` and ``mechanism`` may be empty."""
        self.failed_logins += 1
        key = host, user, mechanism, why
        if self._should_suppress(key):
            return

        who = f" as {user!r}" if user else ""
        how = f" by {mechanism}" if mechanism else ""
        fields = {"host": host, "user": user, "mechanism": mechanism, "reason": why}
        arguments = who, how, host, _escape_unprintable(why)
        line = _Line(logging.WARNING, "login_failed", "login%s%s from %s failed: %s", arguments, fields)
        self._write_first(key, line)

    def changed(self, client: Client, what: str) -> None:
        """Record that a client changed users, ACLs, quotas or security settings."""
        log_event(
            logger,
            logging.INFO,
            "security_changed",
            "%s from %s has changed %s",
            _escape_unprintable(client.principal),
            client.host,
            what,
            principal=client.principal,
            host=client.host,
            change=what,
        )

    def _should_suppress(self, key: object) -> bool:
        """Return whether an event should be left out of the audit log, and count it if so.

        An event is left out if the same event was logged recently, or if too many distinct events were.
        """
        line = self._lines.get(key)
        if line is not None:
            line.suppressed += 1
        elif len(self._lines) >= LINES_MAX:
            self._dropped_events += 1
        else:
            return False
        return True

    def _write_first(self, key: object, line: _Line) -> None:
        line.write()
        self._lines[key] = line
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(REPEAT_S, self._write_repeats)

    def _write_repeats(self) -> None:
        self._timer = None
        self._lines = {key: line for key, line in self._lines.items() if line.suppressed}
        for line in self._lines.values():
            line.write()
        if self._dropped_events:
            logger.warning(
                "%d further denials and failed logins were not logged, because there were too many",
                self._dropped_events,
            )
            self._dropped_events = 0
        if self._lines:
            self._timer = asyncio.get_running_loop().call_later(REPEAT_S, self._write_repeats)

    def close(self) -> None:
        """Write the counts of suppressed events, and stop the timer."""
        if self._timer is not None:
            self._timer.cancel()
            self._write_repeats()
        # ``_write_repeats`` starts a new timer if it has written any line.
        if self._timer is not None:
            self._timer.cancel()


def _escape_unprintable(text: str) -> str:
    """Escape a string that contains unprintable characters, so that it cannot forge a log line."""
    return text if text.isprintable() else repr(text)

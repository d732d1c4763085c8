"""The settings of share groups, which are set per group instead of per member (KIP-932, KIP-1240)."""

import re
from collections.abc import Iterator, Mapping
from datetime import timedelta
from typing import Final, NamedTuple

from raftlog.errors import ConfigError
from raftlog.security.users import Client

EARLIEST = "earliest"
LATEST = "latest"
BY_DURATION = "by_duration:"
_OFFSET_RESET: Final = "share.auto.offset.reset"
_ISOLATION: Final = "share.isolation.level"
_LOCK_DURATION: Final = "share.record.lock.duration.ms"
_SESSION: Final = "share.session.timeout.ms"
_HEARTBEAT: Final = "share.heartbeat.interval.ms"
_ATTEMPTS: Final = "share.delivery.count.limit"
_RECORD_LOCKS: Final = "share.partition.max.record.locks"
_RENEWS: Final = "share.renew.acknowledge.enable"
LOCKS_MAX: Final = 4_000
_DEAD_LETTERS: Final = "errors.deadletterqueue.topic.name"
_COPY_RECORD: Final = "errors.deadletterqueue.copy.record.enable"
_DEAD_LETTER_TOPIC_PREFIX: Final = "dlq."
_SET_BY: Final = {name: f"{name}.set.by" for name in (_DEAD_LETTERS, _COPY_RECORD)}
"""The hidden metadata keys that record who set each dead-letter setting, as "HOST PRINCIPAL". Clients never
see them.
"""
VALUE_CHARS_MAX: Final = 249
_BOOLEANS: Final = "false", "true"
_BOOLEAN_DEFAULTS: Final = {_RENEWS: "true", _COPY_RECORD: "false"}
_COMMITTED: Final = "read_committed"
_DURATION: Final = re.compile(
    r"P(?:(?P<days>\d+)D)?(?:T(?:(?P<hours>\d+)H)?(?:(?P<minutes>\d+)M)?(?:(?P<seconds>\d+(?:\.\d+)?)S)?)?",
    re.IGNORECASE,
)


class _Range(NamedTuple):
    default: int
    lowest: int
    highest: int


RANGES: Final = {
    _LOCK_DURATION: _Range(30_000, 15_000, 60_000),
    _SESSION: _Range(45_000, 45_000, 60_000),
    _HEARTBEAT: _Range(5_000, 5_000, 15_000),
    _ATTEMPTS: _Range(5, 2, 10),
    _RECORD_LOCKS: _Range(2_000, 100, LOCKS_MAX),
}
"""The default, minimum and maximum of each numeric setting. The limits match Kafka's broker defaults."""
DEFAULTS: Final[Mapping[str, str]] = {
    _OFFSET_RESET: LATEST,
    _ISOLATION: _COMMITTED,
    **{name: str(limits.default) for name, limits in RANGES.items()},
    _DEAD_LETTERS: "",
    **_BOOLEAN_DEFAULTS,
}
DESCRIPTIONS: Final[Mapping[str, str]] = {
    _OFFSET_RESET: "Where the group starts in a partition: earliest, latest, or by_duration:PnDTnHnMn.nS "
    "(that long ago).",
    _ISOLATION: "The group receives only committed records.",
    _LOCK_DURATION: "How long a member holds the lock on a record before the record may be delivered to "
    "other members.",
    _SESSION: "A member that sends no heartbeat for this long is removed from the group.",
    _HEARTBEAT: "How often members send heartbeats.",
    _ATTEMPTS: "The maximum number of times that a record is delivered.",
    _RECORD_LOCKS: "The maximum number of records per partition that the members may hold at the same time.",
    _RENEWS: "Whether members may renew the locks of their records.",
    _DEAD_LETTERS: "The dead-letter topic, for records that are rejected or reach the delivery limit.",
    _COPY_RECORD: "Whether dead letters include the key, value and headers of the original record.",
}
"""The description of each setting, which DescribeConfigs returns as its documentation."""


class GroupSettings:
    """The effective settings of one share group.

    Args:
        explicit_settings: the settings that were set explicitly.

    Attributes:
        lock_ms: how long a member holds the lock on a record.
        session_ms: how long a member may go without a heartbeat.
        heartbeat_ms: how often members should send heartbeats.
        attempts_max: the maximum number of times that a record is delivered.
        locks_max: the maximum number of records per partition that the members may hold.
        renews: whether members may renew locks.
        offset_reset: where the group starts: EARLIEST, LATEST, or BY_DURATION followed by a duration.
        dead_letters: the dead-letter topic, or "" if there is none.
        copies_records_to_dead_letters: whether dead letters include the original record.
        setters: the users who set the two dead-letter settings, except for users with unrestricted
            permissions.
        topic_setter: the one of these users who named the dead-letter topic, or None.
    """

    __slots__ = (
        "attempts_max",
        "copies_records_to_dead_letters",
        "dead_letters",
        "heartbeat_ms",
        "lock_ms",
        "locks_max",
        "offset_reset",
        "renews",
        "session_ms",
        "setters",
        "topic_setter",
    )

    def __init__(self, explicit_settings: Mapping[str, str]) -> None:
        values = {**DEFAULTS, **explicit_settings}
        self.lock_ms: Final = int(values[_LOCK_DURATION])
        self.session_ms: Final = int(values[_SESSION])
        self.heartbeat_ms: Final = int(values[_HEARTBEAT])
        self.attempts_max: Final = int(values[_ATTEMPTS])
        self.locks_max: Final = int(values[_RECORD_LOCKS])
        self.renews: Final = values[_RENEWS] == "true"
        self.offset_reset: Final = values[_OFFSET_RESET]
        self.dead_letters: Final = values[_DEAD_LETTERS]
        self.copies_records_to_dead_letters: Final = values[_COPY_RECORD] == "true"

        # Hidden settings record who set each dead-letter setting, as "HOST PRINCIPAL". Dead letters are
        # written with the permissions of those users.
        setters: dict[str, Client] = {}
        for name, key in _SET_BY.items():
            if key in explicit_settings:
                host, _, principal = explicit_settings[key].partition(" ")
                setters[name] = Client(principal, host)
        self.setters: Final = list(setters.values())
        self.topic_setter: Final = setters.get(_DEAD_LETTERS)

    @property
    def lookback_ms(self) -> int:
        """With BY_DURATION, how far in the past the group starts reading."""
        return _parse_duration(self.offset_reset.removeprefix(BY_DURATION)) // timedelta(milliseconds=1)


def with_setter_recorded(changes: Mapping[str, str | None], setter: Client | None) -> dict[str, str | None]:
    """Return the changes to store, with hidden entries that record who changed the dead-letter settings.

    ``setter`` is None if the user has unrestricted permissions, and so need not be recorded.
    """
    encoded_setter = None if setter is None else f"{setter.host} {setter.principal}"
    setter_entries = {
        _SET_BY[name]: None if value in (None, DEFAULTS[name]) else encoded_setter
        for name, value in changes.items()
        if name in _SET_BY
    }
    return {**changes, **setter_entries}


def topic_written_for(changes: Mapping[str, str | None], stored: Mapping[str, str]) -> str | None:
    """Return the dead-letter topic to which these changes make the brokers write on the user's behalf, or
    None. The changes do so if they name the topic, or turn on the copies of records.
    """
    topic = changes.get(_DEAD_LETTERS, stored.get(_DEAD_LETTERS))
    causes_writes = _DEAD_LETTERS in changes or changes.get(_COPY_RECORD) == "true"
    return topic if topic and causes_writes else None


def check_setting(name: str, value: str) -> None:
    """Raise ConfigError if the name or the value is not valid for a share group setting."""
    if len(value) > VALUE_CHARS_MAX:
        raise ConfigError(f"the value of a group setting must have at most {VALUE_CHARS_MAX} characters")

    if name in RANGES:
        _, lowest, highest = RANGES[name]
        if not (value.isascii() and value.isdigit() and lowest <= int(value) <= highest):
            raise ConfigError(f"{name} must be an integer from {lowest} to {highest}, got {value!r}")
    elif name == _OFFSET_RESET:
        if value.startswith(BY_DURATION):
            _parse_duration(value.removeprefix(BY_DURATION))
        elif value not in (EARLIEST, LATEST):
            raise ConfigError(f"{name} must be earliest, latest or by_duration:PnDTnHnMn.nS, got {value!r}")
    elif name == _DEAD_LETTERS:
        if value and not value.startswith(_DEAD_LETTER_TOPIC_PREFIX):
            raise ConfigError(f"{name} must begin with {_DEAD_LETTER_TOPIC_PREFIX!r}, got {value!r}")
    elif name in _BOOLEAN_DEFAULTS:
        if value not in _BOOLEANS:
            raise ConfigError(f"{name} must be true or false, got {value!r}")
    elif name == _ISOLATION:
        if value != _COMMITTED:
            raise ConfigError(
                f"{name} must be {_COMMITTED}, got {value!r}: share groups never deliver records that may "
                "still be aborted"
            )
    else:
        raise ConfigError(f"unknown group setting {name!r}; valid settings are {', '.join(DEFAULTS)}")


def setting_rows(given: Mapping[str, str]) -> Iterator[tuple[str, str, str, str]]:
    """Yield (name, value, default, type) for each share group setting."""
    for name, default in DEFAULTS.items():
        if name in RANGES:
            kind = "int"
        elif name in _BOOLEAN_DEFAULTS:
            kind = "boolean"
        else:
            kind = "string"
        yield name, given.get(name, default), default, kind


def _parse_duration(text: str) -> timedelta:
    match = _DURATION.fullmatch(text)
    parts = {}
    if match is not None:
        parts = {unit: amount for unit, amount in match.groupdict().items() if amount}
    # Every part of the pattern is optional, so it also matches invalid durations such as "P" and "P1DT".
    if not parts or text.upper().endswith("T"):
        raise ConfigError(f"{_OFFSET_RESET} needs an ISO 8601 duration such as P1DT2H30M, got {text!r}")
    try:
        return timedelta(**{unit: float(amount) for unit, amount in parts.items()})
    except OverflowError as error:
        raise ConfigError(f"{_OFFSET_RESET}: the duration {text!r} is too long") from error

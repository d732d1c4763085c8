"""Validates and completes the user's settings for librdkafka, and keeps their secrets out of messages."""

import re
from collections.abc import Callable, Mapping
from typing import Any, Final, TypeAlias

from raftlog.errors import ConfigError
from raftlog.util.visible import redact_secrets

KafkaSettings: TypeAlias = Mapping[str, Any] | Callable[[], Mapping[str, Any]]

_REQUIRED: Final = {
    "isolation.level": "read_committed",
    "auto.offset.reset": "error",
    "enable.auto.commit": "false",
    "enable.partition.eof": "true",
    "allow.auto.create.topics": "false",
}
_RESERVED: Final = ("error_cb", "default.topic.config", "topic.auto.offset.reset")
_DEFAULTS: Final = {
    "client.id": "raftlog-mirror",
    "check.crcs": True,
    # This limits what librdkafka fetches ahead while raftlog is slow or down.
    "queued.max.messages.kbytes": 16_384,
    # By default, librdkafka pauses for a second whenever its queue is full, which would limit the throughput.
    "fetch.queue.backoff.ms": 20,
    "reconnect.backoff.max.ms": 2000,
    "socket.keepalive.enable": True,
}
_SECRET_NAME: Final = re.compile(r"password|passphrase|secret|key\.pem|jaas|oauthbearer\.config|user\.info")


def check_settings(given: object) -> dict[str, Any]:
    """Validate the user's Kafka settings and return a copy, or raise ConfigError.

    The error messages never include a setting's value, which may be a secret.
    """
    if not isinstance(given, Mapping) or not all(isinstance(name, str) for name in given):
        raise ConfigError(
            "kafka must be a dict of librdkafka's settings, such as {'bootstrap.servers': 'kafka-1:9092'}, "
            f"or a function that returns one, got a value of type {type(given).__name__}"
        )

    _check_servers(given.get("bootstrap.servers"))
    for name, value in given.items():
        _check_not_reserved(name, value)
    return dict(given)


def _check_servers(servers: object) -> None:
    # An address with "@" may hold a password, and error messages show the address.
    if not isinstance(servers, str) or not servers.strip() or "@" in servers:
        raise ConfigError(
            "the settings for Kafka need 'bootstrap.servers', as a string 'host:port,host:port'"
        )


def _check_not_reserved(name: str, value: object) -> None:
    if name in _RESERVED or (name in _REQUIRED and str(value).lower() != _REQUIRED[name]):
        raise ConfigError(
            f"{name} cannot be passed in the settings for Kafka, because log.mirror sets it itself",
            hint="use start= to choose where copying begins" if "offset.reset" in name else "remove it",
        )


def with_defaults(given: Mapping[str, Any], group: str) -> dict[str, Any]:
    """Return the user's Kafka settings, completed with raftlog's defaults and required values.

    ``group`` is passed as ``group.id``, which librdkafka requires although the mirror never joins that group.
    """
    # librdkafka would print every failed attempt to connect. The worker reports such errors itself.
    quiet = {} if "debug" in given or "logger" in given else {"log_level": 0}
    return {**_DEFAULTS, **quiet, "group.id": group, **given, **_REQUIRED}


def without_secrets(text: str, settings: Mapping[str, Any]) -> str:
    """Return a librdkafka message with every password and key from ``settings`` redacted."""
    secrets = [str(value) for name, value in settings.items() if value and _SECRET_NAME.search(name)]
    for secret in sorted(secrets, key=len, reverse=True):
        text = re.sub(rf"(?<!\w){re.escape(secret)}(?!\w)", "…", text)
    return redact_secrets(text)

"""raftlog's environment variables, and the default locations of its files.

Every CLI command reads these variables. They are therefore validated by hand, unlike the settings in
``raftlog.config``: importing pydantic would take longer than most commands take to run.
"""

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any, Final, Literal, TypeAlias, get_args

import platformdirs

from raftlog.errors import ConfigError
from raftlog.util.visible import redact_address

Transport: TypeAlias = Literal["streams", "actor", "auto"]
LogFormat: TypeAlias = Literal["text", "logfmt", "json"]
LogLevel: TypeAlias = Literal["DEBUG", "INFO", "WARNING", "ERROR"]
KafkaLogin: TypeAlias = Literal["optional", "required"]

CLUSTER_PATTERN: Final = "^[a-zA-Z0-9._-]{1,100}$"
_CHOICES: Final = {
    "transport": get_args(Transport),
    "log_level": get_args(LogLevel),
    "log_format": get_args(LogFormat),
    "kafka_login": get_args(KafkaLogin),
}
_PATH_FIELDS: Final = ("data_dir", "state_dir", "ca_file", "options")


@dataclass(frozen=True, slots=True, kw_only=True)
class Environment:
    """Settings from environment variables. Explicit arguments override them.

    Raises:
        ConfigError: a setting is invalid.
    """

    cluster: str = "default"
    """RAFTLOG_CLUSTER: the cluster that ``connect`` and the command line use by default. The functions
    ``start`` and ``shutdown`` ignore this variable, and log a warning if it names another cluster.
    """
    data_dir: Path | None = None
    """RAFTLOG_DATA_DIR: where brokers keep their data."""
    options: Path | None = None
    """RAFTLOG_OPTIONS: the options file with which a cluster is started; see :func:`raftlog.start`."""
    state_dir: Path | None = None
    """RAFTLOG_STATE_DIR: where each node remembers the data directories of its clusters."""
    archive: str | None = None
    """RAFTLOG_ARCHIVE: the URL of the archive for older records; see :func:`raftlog.start`."""
    transport: Transport = "streams"
    """RAFTLOG_TRANSPORT: how clients connect to brokers (streams, actor or auto); see
    :func:`raftlog.connect`."""
    servers: str | None = None
    """RAFTLOG_SERVERS: the brokers' addresses, for clients outside Ray; see :func:`raftlog.connect`."""
    user: str | None = None
    """RAFTLOG_USER: the user name to log in with."""
    password: str | None = field(default=None, repr=False)
    """RAFTLOG_PASSWORD: the user's password."""
    token: str | None = field(default=None, repr=False)
    """RAFTLOG_TOKEN: a token to log in with, instead of a password."""
    ca_file: Path | None = None
    """RAFTLOG_CA_FILE: the CA certificates with which a client verifies the brokers."""
    log_level: LogLevel = "INFO"
    """RAFTLOG_LOG_LEVEL: the level of the ``raftlog`` loggers. If it is set in the process that starts a
    cluster, it also sets the brokers' log level.
    """
    log_format: LogFormat = "text"
    """RAFTLOG_LOG_FORMAT: the format of the brokers' log files. Set it in the process that starts the
    cluster.
    """
    kafka_login: KafkaLogin = "optional"
    """RAFTLOG_KAFKA_LOGIN: with "required" in the environment of a Ray node, that node's brokers reject Kafka
    clients that have not logged in, whatever the cluster's options and security settings say.
    """
    broker_config: str | None = None
    """RAFTLOG_BROKER_CONFIG: a JSON object of broker settings. In the environment of a Ray node, it replaces
    all of the cluster's broker settings except the archive. Set it on every node with brokers or on none. The
    Helm chart sets it, so that a pod's settings change together with its files.
    """

    def __post_init__(self) -> None:
        if not isinstance(self.cluster, str) or not re.fullmatch(CLUSTER_PATTERN, self.cluster):
            shown = redact_address(self.cluster) if isinstance(self.cluster, str) else self.cluster
            raise ConfigError(f"cluster={shown!r}: string should match pattern {CLUSTER_PATTERN!r}")
        for name, choices in _CHOICES.items():
            if (value := getattr(self, name)) not in choices:
                first = ", ".join(map(repr, choices[:-1]))
                raise ConfigError(f"{name}={value!r}: input should be {first} or {choices[-1]!r}")

    @classmethod
    def read(cls, environ: Mapping[str, str] | None = None) -> Environment:
        """Read the environment variables. Empty ones count as not set.

        Raises:
            ConfigError: a variable has an invalid value; the message names it.
        """
        environ = os.environ if environ is None else environ
        values: dict[str, Any] = {}
        for name in [setting.name for setting in fields(cls)]:
            variable = f"RAFTLOG_{name.upper()}"
            text = environ.get(variable)
            if not text:
                continue

            value: Any = text
            if name in _PATH_FIELDS:
                value = Path(text)
            elif name == "log_level":
                value = text.upper()

            # Validate each value on its own, so that the error can name its variable.
            try:
                cls(**{name: value})
            except ConfigError as error:
                raise ConfigError(f"{variable}: {error.message}") from error
            values[name] = value
        return cls(**values)


def default_data_dir(cluster: str = "default") -> Path:
    """Return the default data directory of a cluster, in the user's data folder."""
    return Path(platformdirs.user_data_dir("raftlog", appauthor=False)) / cluster


def default_state_dir() -> Path:
    """Return the default state directory of a node, in the state folder of the user who runs Ray."""
    return Path(platformdirs.user_state_dir("raftlog", appauthor=False))

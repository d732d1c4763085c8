"""Settings of topics, producers, consumers and brokers.

Each of these has its own pydantic model. Settings have Python names (``retention_ms``). Kafka's dotted names
work too (``retention.ms``), even where the Python name is different (``batch.size`` is ``batch_bytes``). An
invalid setting raises a ConfigError that names it. For an unknown name, the error suggests the most similar
setting, or says what raftlog offers instead.

Durations and sizes may be strings with a unit, such as "7d" and "1GiB" (``raftlog.util.units``). A bare
number is in milliseconds if the name contains ``_ms``, in bytes if it contains ``_bytes``, and in seconds for
all other durations.

Start reading at ``base``. Each model has a module of its own. ``environment`` reads the environment
variables, and ``kafka_settings`` lists Kafka's settings that raftlog lacks or only stores. These two avoid
pydantic, which is slow to import, so this package imports its names on first use.
"""

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from raftlog.config.base import DAY_MS, KIB, MIB, Milliseconds, Semantics, Settings
    from raftlog.config.broker import BrokerConfig
    from raftlog.config.consumer import ConsumerConfig
    from raftlog.config.environment import LogFormat, LogLevel, Transport, default_data_dir, default_state_dir
    from raftlog.config.kafka_settings import is_compacted
    from raftlog.config.process import ProcessConfig
    from raftlog.config.producer import ProducerConfig
    from raftlog.config.queue import QueueConfig
    from raftlog.config.topic import FLUSH_INTERVAL_MS_MAX, CleanupPolicy, TopicConfig
    from raftlog.util.names import parse_servers, validate_topic_name

__all__ = [
    "DAY_MS",
    "FLUSH_INTERVAL_MS_MAX",
    "KIB",
    "MIB",
    "BrokerConfig",
    "CleanupPolicy",
    "ConsumerConfig",
    "LogFormat",
    "LogLevel",
    "Milliseconds",
    "ProcessConfig",
    "ProducerConfig",
    "QueueConfig",
    "Semantics",
    "Settings",
    "TopicConfig",
    "Transport",
    "default_data_dir",
    "default_state_dir",
    "is_compacted",
    "parse_servers",
    "validate_topic_name",
]

_NAMES_BY_MODULE = {
    "raftlog.config.base": ("DAY_MS", "KIB", "MIB", "Milliseconds", "Semantics", "Settings"),
    "raftlog.config.broker": ("BrokerConfig",),
    "raftlog.config.consumer": ("ConsumerConfig",),
    "raftlog.config.environment": (
        "LogFormat",
        "LogLevel",
        "Transport",
        "default_data_dir",
        "default_state_dir",
    ),
    "raftlog.config.kafka_settings": ("is_compacted",),
    "raftlog.config.process": ("ProcessConfig",),
    "raftlog.config.producer": ("ProducerConfig",),
    "raftlog.config.queue": ("QueueConfig",),
    "raftlog.config.topic": ("CleanupPolicy", "FLUSH_INTERVAL_MS_MAX", "TopicConfig"),
    "raftlog.util.names": ("parse_servers", "validate_topic_name"),
}

if not TYPE_CHECKING:
    # A type checker that saw this function would accept any name.
    def __getattr__(name: str) -> Any:
        for module, names in _NAMES_BY_MODULE.items():
            if name in names:
                value = globals()[name] = getattr(importlib.import_module(module), name)
                return value
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted(__all__)

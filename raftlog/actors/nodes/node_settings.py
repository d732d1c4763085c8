"""Applies the environment variable RAFTLOG_BROKER_CONFIG, which sets the broker settings on one node.

Some settings, such as ``tls_cert_file``, refer to files on the node. In Kubernetes, a variable in the pod's
environment changes together with the pod's image and mounts. During a rollout, a broker's settings therefore
always match the files in its pod.
"""

from collections.abc import Mapping
from pathlib import Path

import msgspec

from raftlog.config import BrokerConfig
from raftlog.config.environment import Environment
from raftlog.errors import ConfigError


def settings_on_node(of_cluster: dict[str, object], environment: Environment) -> dict[str, object]:
    """Return the settings of a broker whose node has this environment.

    Raises:
        ConfigError: RAFTLOG_BROKER_CONFIG is invalid.
    """
    if environment.broker_config is None:
        return of_cluster
    try:
        given = msgspec.json.decode(environment.broker_config, type=dict[str, object])
        own = BrokerConfig(**BrokerConfig._given_in(given)).model_dump(exclude_unset=True)
    except (msgspec.DecodeError, ConfigError) as error:
        raise ConfigError(
            f"RAFTLOG_BROKER_CONFIG must be a JSON object of broker settings: {error}"
        ) from None
    if "archive" in own:
        raise ConfigError("RAFTLOG_BROKER_CONFIG cannot set the archive, which belongs to the whole cluster")
    shared = {"archive": of_cluster["archive"]} if "archive" in of_cluster else {}
    return {"log_format": environment.log_format, "log_level": environment.log_level} | own | shared


def check_cluster_options(path: Path) -> None:
    """Raise ConfigError if a broker would reject an options file, given the Python packages installed here.

    The Helm chart calls this function before it passes the settings to any pod. Rename it only with a new
    major version: the chart of 1.x rejects an image of 2.x, because it does not find the name that it knows.
    """
    from raftlog.client.cluster.options_file import with_options_file
    from raftlog.client.cluster.start_options import StartOptions
    from raftlog.kafka import check_installed

    config = BrokerConfig(**BrokerConfig._given_in(with_options_file(StartOptions(options_file=path)).config))
    if config.kafka_port is not None:
        check_installed()


def differing_settings(wanted: Mapping[str, object], actual: Mapping[str, object]) -> list[str]:
    """Return the names of the broker settings whose values differ between ``wanted`` and ``actual``."""
    first, second = (BrokerConfig.model_validate(settings).comparable() for settings in (wanted, actual))
    return [name for name in first if first[name] != second[name]]


def why_overridden(names: list[str]) -> str:
    """Explain why a broker that has just started lacks the requested values of these settings."""
    return (
        f"RAFTLOG_BROKER_CONFIG on its node overrides {', '.join(names)}; change that variable, or the "
        "values of the Helm chart that sets it"
    )

"""A node's own broker settings replace those of the cluster."""

import pytest

from raftlog.actors.nodes.node_settings import differing_settings, settings_on_node
from raftlog.config.environment import Environment
from raftlog.errors import ConfigError

OF_CLUSTER = {"archive": "s3://a", "tls_cert_file": "/tls.crt", "tls_key_file": "/tls.key"}


def test_only_the_archive_remains_of_the_clusters_settings():
    assert settings_on_node(OF_CLUSTER, Environment()) == OF_CLUSTER
    settings = settings_on_node(OF_CLUSTER, Environment(broker_config='{"num.partitions": "6"}'))
    assert differing_settings(settings, {"archive": "s3://a", "num_partitions": 6}) == []


@pytest.mark.parametrize("text", ["{", "[]", '{"native_port": 99999}', '{"archive": "s3://b"}'])
def test_an_invalid_variable_is_named(text):
    with pytest.raises(ConfigError, match="RAFTLOG_BROKER_CONFIG"):
        settings_on_node(OF_CLUSTER, Environment(broker_config=text))

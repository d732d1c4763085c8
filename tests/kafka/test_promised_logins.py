"""With ``kafka_login="required"``, a cluster without security settings serves only clients that log in."""

import pytest
from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient, NewTopic

from raftlog.broker.metadata.access import AccessControl
from raftlog.security.users import ANONYMOUS, Client
from raftlog.state.metadata import MetadataState
from raftlog.testing import LocalCluster
from tests.published.waiting import PATIENCE_S


@pytest.mark.parametrize("requires_login", [False, True])
def test_a_broker_can_require_logins_although_the_metadata_does_not(requires_login):
    access = AccessControl(MetadataState, requires_login=requires_login)
    access.is_current = True
    assert access.must_log_in(Client(ANONYMOUS, "host")) is requires_login
    assert not access.must_log_in(Client("User:ann", "host"))


@pytest.mark.slow
def test_only_a_kafka_client_with_a_login_creates_a_topic():
    with LocalCluster(1, kafka=True, config={"kafka_login": "required"}) as cluster:
        settings = {"bootstrap.servers": cluster.kafka_servers, "log_level": 0}
        stranger = AdminClient(settings)
        with pytest.raises(KafkaException):
            stranger.create_topics([NewTopic("strangers", 1)], request_timeout=3)["strangers"].result()
        cluster.log.add_user("ann", "secret")
        login = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "SCRAM-SHA-256"}
        ann = AdminClient(settings | login | {"sasl.username": "ann", "sasl.password": "secret"})
        ann.create_topics([NewTopic("orders", 1)], request_timeout=PATIENCE_S)["orders"].result()
        assert cluster.log.topics() == ["orders"]
        assert cluster.log.describe_security().settings.login != "required"

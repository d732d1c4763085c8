"""A Kafka port that other machines can reach requires a login, unless the operator makes it optional."""

import pytest

from raftlog.config import BrokerConfig
from raftlog.security.users import ANONYMOUS, Client
from tests.broker.broker_kit import World


@pytest.mark.parametrize(
    ("host", "login", "is_required"),
    [
        ("127.0.0.1", None, False),
        ("localhost", None, False),
        ("::1", None, False),
        ("0.0.0.0", None, True),
        ("::", None, True),
        ("127.example.test", None, True),
        ("0.0.0.0", "optional", False),
        ("127.0.0.1", "required", True),
    ],
)
def test_the_default_follows_the_bound_address(host, login, is_required) -> None:
    assert BrokerConfig(kafka_port=0, kafka_host=host, kafka_login=login).requires_kafka_login is is_required


@pytest.mark.parametrize(("settings", "is_rejected"), [({}, True), ({"kafka_login": "optional"}, False)])
def test_a_broker_applies_the_default(settings, is_rejected) -> None:
    with World(1, config=BrokerConfig(kafka_port=9092, kafka_host="0.0.0.0", **settings)) as world:
        assert world.broker(0).access.must_log_in(Client(ANONYMOUS, "client")) is is_rejected

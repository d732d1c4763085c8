"""Runs one Apache Kafka broker with TLS, SCRAM and ACLs, which tests may kill and start again."""

import socket
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path

from waiting import until

from raftlog.security.authority import Authority
from tests.kafka.kafka_programs import Programs, free_port, kafka_settings

PASSWORD = "correct-horse-battery"


def login(servers: str, ca_file: object, user: str = "admin") -> dict[str, str]:
    """Return librdkafka's settings for TLS and SCRAM."""
    return {
        "bootstrap.servers": servers,
        "security.protocol": "SASL_SSL",
        "ssl.ca.location": str(ca_file),
        "sasl.mechanism": "SCRAM-SHA-512",
        "sasl.username": user,
        "sasl.password": PASSWORD,
    }


class ApacheKafka(ExitStack):
    """A broker with the super user "admin", and the user "reader", who has no permissions yet.

    The attributes and methods for addresses and kills are named like those of ``LocalCluster``.
    """

    def __init__(self, folder: Path) -> None:
        super().__init__()
        settings, authority, self._port = kafka_settings(folder), Authority(bytes(32)), free_port()
        self.kafka_servers, self.ca_file = f"127.0.0.1:{self._port}", folder / "ca.pem"
        self.plain_servers = settings["advertised.listeners"].partition("://")[2]
        self.logs = settings["log.dirs"]
        self.ca_file.write_bytes(authority.certificate)
        (folder / "broker.pem").write_bytes(authority.issue(["127.0.0.1"], datetime.now(UTC)))
        for name in ("listeners", "advertised.listeners"):
            settings[name] += f",SASL_SSL://{self.kafka_servers}"
        settings["listener.security.protocol.map"] += ",SASL_SSL:SASL_SSL"
        settings |= {
            "ssl.keystore.type": "PEM",
            "ssl.keystore.location": folder / "broker.pem",
            "sasl.enabled.mechanisms": "SCRAM-SHA-512",
            "listener.name.sasl_ssl.scram-sha-512.sasl.jaas.config": (
                "org.apache.kafka.common.security.scram.ScramLoginModule required;"
            ),
            "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            "super.users": "User:admin;User:ANONYMOUS",
            "transaction.state.log.replication.factor": 1,
            "transaction.state.log.min.isr": 1,
            "transaction.state.log.num.partitions": 1,
            "log.cleaner.backoff.ms": 500,
            "log.cleaner.dedupe.buffer.size": 4 << 20,
        }
        self._programs = Programs(folder)
        self._file = self._programs.write("kafka", settings)
        users = [
            f"--add-scram=SCRAM-SHA-512=[name={name},password={PASSWORD}]" for name in ("admin", "reader")
        ]
        options = "format", "-t", "A" * 22, "-c", self._file, *users
        with self._programs.start("kafka.tools.StorageTool", *options) as formatting:
            assert formatting.wait() == 0

    def __enter__(self) -> ApacheKafka:
        try:
            self.restart_broker(0)
        except BaseException:
            self.close()
            raise
        return self

    def kill_broker(self, _broker_id: int) -> None:
        self.close()

    def restart_broker(self, _broker_id: int) -> None:
        self.process = self.enter_context(self._programs.start("kafka.Kafka", self._file))
        until("Kafka accepts connections", self._is_listening, every_s=0.2)

    def _is_listening(self) -> bool:
        assert self.process.poll() is None, f"Kafka has exited: see its output in {self._file.parent}"
        with socket.socket() as connection:
            return connection.connect_ex(("127.0.0.1", self._port)) == 0

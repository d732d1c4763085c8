"""The health check warns before the certificate of a Kafka client expires."""

import socket
import ssl
from datetime import UTC, datetime, timedelta

import pytest
from waiting import until

import raftlog
from raftlog.security import client_certificates
from raftlog.security.authority import Authority
from raftlog.security.client_certificates import REMEMBERED_MS, ClientCertificates
from raftlog.testing import LocalCluster


def issue(secret, user, age_days):
    return Authority(secret).issue_for_user(user, datetime.now(UTC) - timedelta(days=age_days))


def der(user, age_days):
    from cryptography import x509
    from cryptography.hazmat.primitives.serialization import Encoding

    return x509.load_pem_x509_certificate(issue(bytes(32), user, age_days)).public_bytes(Encoding.DER)


@pytest.mark.slow
def test_a_certificate_is_reported_until_it_is_replaced_everywhere(tmp_path):
    def connect(broker, age_days):
        (tmp_path / "ann.pem").write_bytes(issue(cluster.bootstrap.secret, "ann", age_days))
        context = ssl.create_default_context(cadata=Authority(cluster.bootstrap.secret).certificate.decode())
        context.load_cert_chain(tmp_path / "ann.pem")
        host, port = cluster.kafka_servers.split(",")[broker].rsplit(":", 1)
        return context.wrap_socket(socket.create_connection((host, int(port))), server_hostname=host)

    def warnings():
        return [
            each.what for each in raftlog.health(cluster.log).problems if each.kind == "client_certificate"
        ]

    def has_certificates(count):
        return len(cluster.log.describe_cluster().client_certificates) == count

    with LocalCluster(brokers=2, kafka=True, tls=True) as cluster:
        cluster.log.alter_security({"client_certificates": "optional"})
        # A broker applies the setting to new connections only a moment later.
        until("the warning", lambda: connect(0, 393).close() or warnings())
        assert warnings()[0].startswith("the client certificate of user CN=ann expires soon")
        with connect(0, 392):
            until("the new certificate", lambda: connect(1, 0).close() or has_certificates(2))
            assert len(warnings()) == 1, "one of the user's clients still has an old certificate"
        until("the end of the warning", lambda: not warnings())


def test_a_certificate_is_forgotten_some_days_after_its_last_connection():
    known = ClientCertificates()
    closed = known.note_connection("ann", der("ann", 0))
    assert [is_connected for *_, is_connected in known.in_use(10 * REMEMBERED_MS)] == [True]
    closed(10 * REMEMBERED_MS)
    assert [is_connected for *_, is_connected in known.in_use(11 * REMEMBERED_MS)] == [False]
    assert known.in_use(11 * REMEMBERED_MS + 1) == []


def test_a_full_broker_keeps_the_certificates_that_expire_first(monkeypatch):
    monkeypatch.setattr(client_certificates, "CERTIFICATES_MAX", 2)
    known = ClientCertificates()
    for user, age_days in ("ann", 300), ("bob", 1), ("cy", 390):
        known.note_connection(user, der(user, age_days))
    assert [user for user, *_ in known.in_use(0)] == ["ann", "cy"]


def test_short_lived_certificates_are_ignored(monkeypatch):
    monkeypatch.setattr(client_certificates, "SHORT_LIFETIME", timedelta(days=400))
    known = ClientCertificates()
    known.note_connection("ann", der("ann", 390))
    assert known.in_use(0) == []

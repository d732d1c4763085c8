"""Combines what the brokers know about the certificates of Kafka clients."""

from collections.abc import Sequence

from raftlog.client.admin.display import Description
from raftlog.net.rpc_status import BrokerStatusResponse


class ClientCertificateDescription(Description, frozen=True):
    """Describes a certificate with which a Kafka client is connected, or has recently been connected."""

    user: str
    expires_ms: int


def describe_client_certificates(
    statuses: Sequence[BrokerStatusResponse],
) -> list[ClientCertificateDescription]:
    """Return the client certificates that are in use, starting with the one that expires first.

    A certificate is left out as replaced if no client is connected with it, and some broker has seen a
    certificate of the same user that expires later.
    """
    rows = [row for status in statuses for row in status.client_certificates]
    # The rows are sorted, so each user's latest expiry is written last.
    latest = {user: expires_ms for user, expires_ms, _ in sorted(rows)}
    in_use = {(expiry, user) for user, expiry, is_connected in rows if is_connected or expiry == latest[user]}
    return [ClientCertificateDescription(user, expiry) for expiry, user in sorted(in_use)]

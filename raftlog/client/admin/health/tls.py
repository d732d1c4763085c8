"""Health rules for the TLS certificates of brokers and clients."""

import time
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Final

from raftlog.client.admin.descriptions import ClusterDescription
from raftlog.client.admin.health.phrases import brokers_phrase
from raftlog.client.admin.health.report import Problem
from raftlog.client.admin.health.survey import Survey
from raftlog.util.visible import visible

CERTIFICATE_MIN_MS: Final = 14 * 86_400_000
"""The certificate of a broker or a client is reported as a problem if it expires within this time."""


def broker_certificates(survey: Survey) -> Iterator[Problem]:
    """Report broker TLS certificates that have expired or will expire soon."""
    by_expiry: dict[int, list[int]] = {}
    for broker in survey.cluster.brokers:
        if broker.certificate_expires_ms is not None:
            by_expiry.setdefault(broker.certificate_expires_ms, []).append(broker.id)

    # Read the clock only if there are certificates. Simulated clusters have none, and no wall clock either.
    now_ms = time.time() * 1000 if by_expiry else 0.0
    for expires_ms, brokers in sorted(by_expiry.items()):
        if expires_ms - now_ms > CERTIFICATE_MIN_MS:
            continue

        at = f"{datetime.fromtimestamp(expires_ms / 1000, UTC):%Y-%m-%d %H:%M} UTC"
        which = f"the certificate of {brokers_phrase(brokers)}"
        do = "put a new certificate and key into tls_cert_file and tls_key_file; brokers reload these files"
        if expires_ms <= now_ms:
            what = f"{which} has expired ({at}), and clients reject it"
            yield Problem("certificate", "failing", what, do)
        else:
            yield Problem("certificate", "attention", f"{which} expires soon ({at})", do)


def client_certificates(survey: Survey) -> Iterator[Problem]:
    """Report the certificates of Kafka clients that have expired or will expire soon."""
    now_ms = time.time() * 1000 if survey.cluster.client_certificates else 0.0
    for certificate in survey.cluster.client_certificates:
        if certificate.expires_ms - now_ms <= CERTIFICATE_MIN_MS:
            at = f"{datetime.fromtimestamp(certificate.expires_ms / 1000, UTC):%Y-%m-%d %H:%M} UTC"
            state = "has expired" if certificate.expires_ms <= now_ms else "expires soon"
            yield Problem(
                "client_certificate",
                "attention",
                f"the client certificate of user {visible(certificate.user)} {state} ({at})",
                f"issue a new one, with {survey.command('raftlog ca', user=certificate.user)} or your own "
                "authority, and restart the user's Kafka clients with it",
            )


def certificates(cluster: ClusterDescription) -> Iterator[Problem]:
    """Return only the problems of the brokers' certificates. They are printed as warnings when a cluster is
    started.
    """
    return broker_certificates(Survey(cluster))

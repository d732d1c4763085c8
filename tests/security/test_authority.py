"""Tests the certificate authority that every process derives from the cluster's secret."""

import hashlib
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address

from cryptography import x509

from raftlog.security.authority import VALIDITY, Authority

NOW = datetime(2030, 5, 17, 12, tzinfo=UTC)


def test_the_certificate_has_the_same_bytes_in_every_process_and_release() -> None:
    digest = hashlib.sha256(Authority(bytes(32)).certificate).hexdigest()
    assert digest == "58d9eaacb437c97613769bc26b54423a1898ebce335d48f0e80e50206c29fb37"


def test_clusters_have_different_authorities() -> None:
    one, other = (x509.load_pem_x509_certificate(Authority(secret).certificate) for secret in (b"1", b"2"))
    assert one.subject != other.subject
    assert one.public_key() != other.public_key()


def test_a_brokers_certificate_names_it_and_is_signed_by_the_authority() -> None:
    authority = Authority(b"secret")
    issued = x509.load_pem_x509_certificate(authority.issue(["broker_1", "::1", "10.0.0.7", "::1"], NOW))
    issued.verify_directly_issued_by(x509.load_pem_x509_certificate(authority.certificate))
    names = issued.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.DNSName) == ["broker_1"]
    assert names.get_values_for_type(x509.IPAddress) == [ip_address("::1"), ip_address("10.0.0.7")]
    assert issued.not_valid_before_utc < NOW - timedelta(days=1)
    assert issued.not_valid_after_utc - issued.not_valid_before_utc == VALIDITY

"""The cluster's own certificate authority (CA).

The CA's key is derived from the cluster's secret, and its certificate has fixed fields and a deterministic
signature (RFC 6979). Every process that knows the secret therefore creates the same CA, and nothing has to be
stored or copied. Kafka clients, which do not know the secret, are given the CA certificate.

P-256 and SHA-256 are used because old Java and OpenSSL releases support them. Importing this module takes a
few tenths of a second, so import it only where it is needed.
"""

import ipaddress
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from raftlog.errors import ConfigError

_CURVE: Final = ec.SECP256R1()
_NOT_BEFORE: Final = datetime(2000, 1, 1, tzinfo=UTC)
_NO_EXPIRY: Final = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)
"""The special date which means that a certificate never expires (RFC 5280, section 4.1.2.5)."""
VALIDITY: Final = timedelta(days=397)
"""How long an issued certificate is valid. Some clients reject certificates with a longer validity."""
CLOCK_SKEW: Final = timedelta(days=2)
"""Certificates are backdated by this much, because clients' clocks may be behind."""


class Authority:
    """Signs certificates for brokers, and for users who authenticate with a client certificate.

    Args:
        secret: the cluster's secret.

    Attributes:
        certificate: the authority's own certificate (PEM).
    """

    def __init__(self, secret: bytes) -> None:
        # Derive 16 more bytes than the key needs, so that the modulo bias is negligible.
        derived = HKDF(SHA256(), 48, salt=None, info=b"raftlog certificate authority").derive(secret)
        private_value = 1 + int.from_bytes(derived, "big") % (_CURVE.group_order - 1)
        self._key = ec.derive_private_key(private_value, _CURVE)

        public = self._key.public_key()
        self._key_id = x509.SubjectKeyIdentifier.from_public_key(public)
        self._name = _name(f"raftlog cluster {self._key_id.digest.hex()[:16]}")

        # All fields are fixed and the signature is deterministic, so every process that knows the secret
        # creates the same certificate.
        signed = (
            x509.CertificateBuilder()
            .subject_name(self._name)
            .issuer_name(self._name)
            .public_key(public)
            .serial_number(1)
            .not_valid_before(_NOT_BEFORE)
            .not_valid_after(_NO_EXPIRY)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(_key_usage(is_authority=True), critical=True)
            .add_extension(self._key_id, critical=False)
            .sign(self._key, SHA256(), ecdsa_deterministic=True)
        )
        self.certificate: Final = signed.public_bytes(Encoding.PEM)

    def issue(self, names: Iterable[str], now: datetime) -> bytes:
        """Return a new private key and server certificate (PEM), valid for ``VALIDITY``.

        Args:
            names: the server's host names and IP addresses.
            now: the current time, as a timezone-aware datetime.
        """
        alternatives = x509.SubjectAlternativeName(map(_general_name, dict.fromkeys(names)))
        return self._sign("raftlog broker", now, x509.oid.ExtendedKeyUsageOID.SERVER_AUTH, alternatives)

    def issue_for_user(self, name: str, now: datetime) -> bytes:
        """Return a new private key and client certificate (PEM). Brokers map it to the principal "User:CN="
        followed by the name.
        """
        if not 1 <= len(name) <= 64:
            raise ConfigError(
                f"cannot issue a client certificate: the user name must have 1 to 64 characters, got {name!r}"
            )
        return self._sign(name, now, x509.oid.ExtendedKeyUsageOID.CLIENT_AUTH)

    def _sign(
        self, name: str, now: datetime, purpose: x509.ObjectIdentifier, *more: x509.ExtensionType
    ) -> bytes:
        """Generate a key and a certificate for ``name``, and return both in PEM format. ``purpose`` says
        whether it is for a server or a client, and ``more`` has further extensions.
        """
        key = ec.generate_private_key(_CURVE)
        # The certificate is backdated by CLOCK_SKEW, because clients' clocks may be behind.
        builder = (
            x509.CertificateBuilder()
            .subject_name(_name(name))
            .issuer_name(self._name)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - CLOCK_SKEW)
            .not_valid_after(now - CLOCK_SKEW + VALIDITY)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_key_usage(is_authority=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage([purpose]), critical=False)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
            .add_extension(
                x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(self._key_id), critical=False
            )
        )
        for extension in more:
            builder = builder.add_extension(extension, critical=False)

        signed = builder.sign(self._key, SHA256())
        key_pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        return key_pem + signed.public_bytes(Encoding.PEM)


def _name(common: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(x509.oid.NameOID.COMMON_NAME, common)])


def _general_name(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        return x509.DNSName(name)


def _key_usage(*, is_authority: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not is_authority,
        key_cert_sign=is_authority,
        crl_sign=is_authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )

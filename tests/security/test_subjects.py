"""Tests how the subjects of client certificates are formatted, as in Kafka, and the rules that map them to
users.
"""

import contextlib
from datetime import UTC, datetime

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID
from hypothesis import given
from hypothesis import strategies as st

from raftlog.errors import AuthenticationFailed, ConfigError
from raftlog.security.settings import SecurityConfig
from raftlog.security.subjects import PrincipalRules, subject_of

KEY = ec.generate_private_key(ec.SECP256R1())


def certificate(subject: x509.Name) -> bytes:
    now = datetime.now(UTC)
    builder = x509.CertificateBuilder(subject, subject, KEY.public_key(), 1, now, now)
    return builder.sign(KEY, SHA256()).public_bytes(Encoding.DER)


@pytest.mark.parametrize(
    ("parts", "written"),  # The expected strings are what java.security.cert.X509Certificate returns.
    [
        ([(NameOID.COUNTRY_NAME, "DE"), (NameOID.COMMON_NAME, "ann")], "CN=ann,C=DE"),
        ([(NameOID.COMMON_NAME, 'A"b = <c;d> #1 + 2\\,')], 'CN=A\\"b \\= \\<c\\;d\\> \\#1 \\+ 2\\\\\\,'),
        ([(NameOID.COMMON_NAME, " x  ")], "CN=\\ x\\ \\ "),
        ([(NameOID.COMMON_NAME, "  ")], "CN=\\ \\ "),
        (
            [(NameOID.EMAIL_ADDRESS, "a@b.c"), (NameOID.USER_ID, "7")],
            "UID=7,1.2.840.113549.1.9.1=#16056140622e63",
        ),
        ([(NameOID.SERIAL_NUMBER, "12" * 70)], "2.5.4.5=#13818c" + "3132" * 70),
    ],
)
def test_subjects_are_written_as_java_does(
    parts: list[tuple[x509.ObjectIdentifier, str]], written: str
) -> None:
    subject = x509.Name([x509.NameAttribute(kind, value) for kind, value in parts])
    assert subject_of(certificate(subject)) == written


def test_several_attributes_in_one_name_component_are_parsed() -> None:
    both = [x509.NameAttribute(NameOID.COMMON_NAME, "ann"), x509.NameAttribute(NameOID.USER_ID, "7")]
    assert subject_of(certificate(x509.Name([x509.RelativeDistinguishedName(both)]))) == "CN=ann+UID=7"


@pytest.mark.parametrize(
    ("rules", "name"),
    [
        ("DEFAULT", "CN=Ann,OU=ops,C=DE"),
        ("RULE:^CN=(.*?),OU=ops.*$/$1/", "Ann"),
        ("RULE:^CN=(.*?),OU=dev.*$/$1/, RULE:^CN=(.*?),OU=(.*?),.*$/$1@$2/L, DEFAULT", "ann@ops"),
        (r"RULE:^CN=(.*?),.*$/$1\/\$1/U", "ANN/$1"),
        ("RULE:[[C]N=(.*?),.*/$1/", "Ann"),
    ],
)
def test_first_matching_rule_wins(rules: str, name: str) -> None:
    assert PrincipalRules(rules).name_of("CN=Ann,OU=ops,C=DE") == name


def test_subject_that_matches_no_rule_is_rejected() -> None:
    with pytest.raises(AuthenticationFailed, match="CN=bob"):
        PrincipalRules("RULE:^CN=(ann)$/$1/").name_of("CN=bob")


@pytest.mark.parametrize(
    "rules",
    ["CN=(.*)", "RULE:(/x/", "RULE:a/$1/", "RULE:a/b", "DEFAULT DEFAULT", "RULE:a{4294967296}/x/"],
)
def test_invalid_rules_are_rejected(rules: str) -> None:
    with pytest.raises(ConfigError):
        SecurityConfig(principal_rules=rules)


PIECES = ["RULE:", "/", "/L", ",", "DEFAULT", "$1", "$", "\\", "(", ")", ".*", "^CN=", "[", "]", "{9}", "?"]


@pytest.mark.slow
@pytest.mark.parser
@given(st.lists(st.sampled_from([*PIECES, f"{{{2**32}}}"]) | st.text(max_size=3), max_size=9).map("".join))
def test_any_string_is_parsed_as_rules_or_rejected(text: str) -> None:
    """The string is also tried inside a ``RULE:``, so that it reaches more of the parser."""
    for rules in (text, f"RULE:{text}/$1/"):
        with contextlib.suppress(ConfigError, AuthenticationFailed):
            assert isinstance(PrincipalRules(rules).name_of("CN=Ann,OU=ops,C=DE"), str)


def test_kafkas_setting_names_are_accepted() -> None:
    settings = SecurityConfig(**{"ssl.client.auth": "requested", "ssl.principal.mapping.rules": "DEFAULT"})
    assert (settings.client_certificates, settings.principal_rules) == ("optional", "DEFAULT")

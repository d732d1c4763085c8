"""Tests SCRAM against the examples in its RFCs, against itself, and against other implementations."""

import base64
import hashlib
import hmac
from contextlib import suppress
from typing import Any

import pytest
from aiokafka.conn import ScramAuthenticator
from hypothesis import given
from hypothesis import strategies as st

from raftlog.errors import AuthenticationFailed, ConfigError
from raftlog.security import scram
from raftlog.security.scram import HASHES, ScramClient, ScramServer, make_verifier, make_verifiers
from raftlog.security.users import Verifier

FEW = 4096
SALT = base64.b64decode("W22ZaJ0SNY7soEsUEjb6gQ==")
CLIENT_NONCE = "rOprNGfwEbeRWgbNEkqO"
SERVER_NONCE = "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0"
PROOF = f"c=biws,r={CLIENT_NONCE}{SERVER_NONCE},p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=".encode()
SIGNATURE = b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="
"""These values are from the example in RFC 7677, with the user "user" and the password "pencil"."""


def test_the_example_of_the_rfc(monkeypatch: pytest.MonkeyPatch) -> None:
    verifier = make_verifier("pencil", "SCRAM-SHA-256", salt=SALT, iterations=FEW)
    monkeypatch.setattr(scram, "new_nonce", lambda: CLIENT_NONCE)
    client = ScramClient("SCRAM-SHA-256", "user", "pencil")
    monkeypatch.setattr(scram, "new_nonce", lambda: SERVER_NONCE)
    server = ScramServer("SCRAM-SHA-256", {"user": verifier}.__getitem__)
    challenge = server.challenge(client.first())
    assert challenge == f"r={CLIENT_NONCE}{SERVER_NONCE},s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096".encode()
    assert client.prove(challenge) == PROOF
    assert server.verify(PROOF) == SIGNATURE
    client.check(SIGNATURE)


VERIFIERS = {mechanism: make_verifier("sécret ², =", mechanism, iterations=FEW) for mechanism in HASHES}


@pytest.mark.parametrize("mechanism", HASHES)
@pytest.mark.parametrize("name", ["ann", "a=b,c=3D", "ª"])
def test_client_and_server_complete_a_login(mechanism: str, name: str) -> None:
    asked = []

    def find(wanted: str) -> Verifier:
        asked.append(wanted)
        return VERIFIERS[mechanism]

    server, client = ScramServer(mechanism, find), ScramClient(mechanism, name, "sécret ², =")
    client.check(server.verify(client.prove(server.challenge(client.first()))))
    assert asked == [server.name] == [name]
    client = ScramClient(mechanism, name, "secret")
    with pytest.raises(AuthenticationFailed, match="wrong user or password"):
        server.verify(client.prove(server.challenge(client.first())))


@pytest.mark.parametrize("mechanism", HASHES)
def test_kafka_client_derives_the_same_keys(mechanism: str) -> None:
    """The password is one that SASLprep would change."""
    client: Any = ScramAuthenticator(
        loop=None, sasl_plain_password="sécret ², =", sasl_plain_username="ann", sasl_mechanism=mechanism
    )
    server = ScramServer(mechanism, lambda _: VERIFIERS[mechanism])
    client.process_server_first_message(server.challenge(client.first_message().encode()).decode())
    client.process_server_final_message(server.verify(client.final_message().encode()).decode())


@pytest.mark.parametrize(
    ("other", "succeeds"), [("", True), ("a=a=3Db", True), ("a=bob", False), ("bob", False)]
)
def test_authorization_id_may_equal_the_user(other: str, succeeds: bool) -> None:
    """RFC 5802 lets a client name an authorization id. Like Kafka, raftlog accepts it if it is the user."""
    server = ScramServer("SCRAM-SHA-256", lambda _: VERIFIERS["SCRAM-SHA-256"])
    client = ScramClient("SCRAM-SHA-256", "a=b", "sécret ², =")
    bare = client.first().decode().removeprefix("n,,")
    if not succeeds:
        with pytest.raises(AuthenticationFailed, match="authorization id must be empty or match"):
            server.challenge(f"n,{other},{bare}".encode())
        return
    challenge = server.challenge(f"n,{other},{bare}".encode())
    binding = base64.b64encode(f"n,{other},".encode()).decode()
    begin = f"c={binding},r={challenge.decode().split(',')[0][2:]}"
    key = hashlib.pbkdf2_hmac("sha256", "sécret ², =".encode(), server.verifier.salt, FEW)
    client_key = hmac.digest(key, b"Client Key", "sha256")
    signed = f"{bare},{challenge.decode()},{begin}".encode()
    signature = hmac.digest(hashlib.sha256(client_key).digest(), signed, "sha256")
    proof = base64.b64encode(bytes(a ^ b for a, b in zip(client_key, signature, strict=True))).decode()
    assert server.verify(f"{begin},p={proof}".encode()).startswith(b"v=")


def test_client_rejects_a_server_that_cannot_prove_its_identity() -> None:
    client = ScramClient("SCRAM-SHA-256", "ann", "secret")
    server = ScramServer("SCRAM-SHA-256", lambda _: VERIFIERS["SCRAM-SHA-256"])
    with pytest.raises(AuthenticationFailed, match="does not belong to the cluster"):
        client.check(SIGNATURE)
    challenge = server.challenge(client.first())
    client.prove(challenge)
    with pytest.raises(AuthenticationFailed, match="does not belong to the cluster"):
        client.check(SIGNATURE)
    for other in (challenge.replace(b"i=4096", b"i=1"), challenge.replace(b"i=4096", b"i=999999999")):
        with pytest.raises(AuthenticationFailed, match="iterations"):
            client.prove(other)
    with pytest.raises(AuthenticationFailed, match="not for this login"):
        client.prove(b"r=x,s=eA==,i=4096")


PIECES = st.lists(
    st.sampled_from(
        ["n", "y", "p", "", "n=ann", "r=x", "r=", "a=x", "m=1", "c=biws", "p=eA==", "=", "=2C", "é", "\0"]
    )
    | st.text(max_size=5)
).map(",".join)
MESSAGES = st.binary(max_size=40) | PIECES.map(lambda text: text.encode(errors="replace"))


@pytest.mark.parser
@given(MESSAGES, MESSAGES)
def test_malformed_messages_are_rejected(first: bytes, last: bytes) -> None:
    server = ScramServer("SCRAM-SHA-256", lambda _: VERIFIERS["SCRAM-SHA-256"])
    client = ScramClient("SCRAM-SHA-256", "ann", "secret")
    with suppress(AuthenticationFailed):
        server.challenge(first)
        assert server.name
    for step, message in ((server.verify, last), (client.prove, first), (client.check, last)):
        with pytest.raises(AuthenticationFailed):
            step(message)


@given(st.text(min_size=1))
def test_any_user_name_round_trips(name: str) -> None:
    server = ScramServer("SCRAM-SHA-256", lambda _: VERIFIERS["SCRAM-SHA-256"])
    try:
        server.challenge(ScramClient("SCRAM-SHA-256", name, "").first())
    except UnicodeEncodeError:
        return
    assert server.name == name


@pytest.mark.parametrize("password", ["", None, b"secret", "p\udce4ssword"])
def test_invalid_passwords_are_rejected(password):
    with pytest.raises(ConfigError, match="password"):
        make_verifiers(password)

"""Tests which OAuth tokens are accepted, and when signing keys are fetched. The tests run their own identity
provider.
"""

import asyncio
import json
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from hypothesis import given
from hypothesis import strategies as st
from jwt.algorithms import ECAlgorithm, RSAAlgorithm

from raftlog.errors import AuthenticationFailed, ConfigError
from raftlog.net.network import compute_inline
from raftlog.security.oauth import (
    ALGORITHMS,
    KEYS_RELOAD_MS,
    UNKNOWN_KEY_RELOAD_MS,
    TokenVerifier,
    decode_token,
    encode_token,
    read_keys,
)
from raftlog.security.settings import SecurityConfig
from tests.security.tokens import sign_token

AUDIENCE = "raftlog"
KEYS: dict[str, Any] = {
    "one": rsa.generate_private_key(public_exponent=65537, key_size=2048),
    "two": ec.generate_private_key(ec.SECP256R1()),
}


def key_set(*names: str) -> bytes:
    rows = []
    for name in names:
        public = KEYS[name].public_key()
        algorithm: Any = RSAAlgorithm if name == "one" else ECAlgorithm
        rows.append(json.loads(algorithm.to_jwk(public)) | {"kid": name})
    return json.dumps({"keys": rows}).encode()


def sign(key: str = "one", *, kid: str | None = "", **claims: Any) -> str:
    whole = {"sub": "ann", "aud": AUDIENCE, "iss": "us", "exp": time.time() + 600} | claims
    headers = {} if kid is None else {"kid": kid or key}
    return sign_token(
        {name: value for name, value in whole.items() if value is not None},
        KEYS[key],
        "RS256" if key == "one" else "ES256",
        **headers,
    )


class Provider:
    """A local HTTP server that serves the key set ``keys`` and counts its requests."""

    def __init__(self) -> None:
        self.keys = key_set("one")
        self.asked = 0
        provider = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                provider.asked += 1
                self.send_response(302 if self.path == "/moved" else 200)
                self.send_header("Location", "/")
                self.end_headers()
                self.wfile.write(provider.keys)

            def log_message(self, *_: object) -> None:
                pass

        self.server = HTTPServer(("127.0.0.1", 0), Handler)
        self.address = f"http://127.0.0.1:{self.server.server_port}/"
        self._thread = threading.Thread(target=self.server.serve_forever, args=(0.01,))
        self._thread.start()

    def close(self) -> None:
        self.server.shutdown()
        self._thread.join()
        self.server.server_close()


@pytest.fixture
def provider() -> Iterator[Provider]:
    provider = Provider()
    yield provider
    provider.close()


class Checker:
    """Checks tokens at a time that the test sets."""

    def __init__(self, **settings: Any) -> None:
        self.settings = SecurityConfig(**{"oauth_audience": AUDIENCE} | settings)
        self.now_ms = 10**9
        self.tokens = TokenVerifier(lambda: self.now_ms, compute_inline)

    def check(self, token: str) -> tuple[str, int]:
        return asyncio.run(self.tokens.check(token, self.settings))


def test_only_valid_tokens_are_accepted(tmp_path: Any) -> None:
    path = tmp_path / "keys.json"
    path.write_bytes(key_set("one", "two"))
    checker = Checker(oauth_keys=str(path), oauth_issuer="us", oauth_clock_skew_s=30)
    for key in KEYS:
        expires = int(time.time()) + 600
        assert checker.check(sign(key, exp=expires)) == ("ann", (expires + 30) * 1000)
    assert checker.check(sign(exp=time.time() - 20))[0] == "ann", (
        "a token that expired within the allowed clock skew should be accepted"
    )
    shared = sign_token({"sub": "ann", "aud": AUDIENCE, "exp": time.time() + 9}, "x" * 32, "HS256", kid="one")
    for message, token in {
        "expired": sign(exp=time.time() - 60),
        "exp": sign(exp=None),
        "[Aa]udience": sign(aud="others"),
        "aud": sign(aud=None),
        "[Ii]ssuer": sign(iss="them"),
        "'sub' of the token is not a valid user name": sign(sub=None),
        "is reserved": sign(sub="*"),
        "unknown key": sign(kid="three"),
        "[Ss]ignature": sign()[:-8] + "AAAAAAAA",
        "alg": shared,
        "not allowed": sign("two", kid="one"),
        "not accepted": "x",
    }.items():
        with pytest.raises(AuthenticationFailed, match=message):
            checker.check(token)


@pytest.mark.parametrize("algorithm", ALGORITHMS["RSA"])
def test_an_rsa_key_without_an_algorithm_verifies_each_allowed_one(
    provider: Provider, algorithm: str
) -> None:
    claims = {"sub": "ann", "aud": AUDIENCE, "exp": time.time() + 600}
    token = sign_token(claims, KEYS["one"], algorithm, kid="one")
    assert Checker(oauth_keys=provider.address).check(token)[0] == "ann"


def test_without_a_configured_audience_only_tokens_without_one_are_accepted(provider: Provider) -> None:
    """Kafka does the same if ``sasl.oauthbearer.expected.audience`` is not set.

    Regression test: without a configured audience, no token was accepted at all.
    """
    checker = Checker(oauth_keys=provider.address, oauth_audience=None)
    assert checker.check(sign(aud=None))[0] == "ann"
    for audience in (AUDIENCE, "others", [AUDIENCE]):
        with pytest.raises(AuthenticationFailed, match="audience"):
            checker.check(sign(aud=audience))


def test_another_claim_names_the_user(provider: Provider) -> None:
    checker = Checker(oauth_keys=provider.address, oauth_user_claim="email")
    assert checker.check(sign(email="ann@example.org", kid=None))[0] == "ann@example.org"


def test_signing_keys_are_fetched_when_needed(provider: Provider) -> None:
    checker = Checker(oauth_keys=provider.address)
    for _ in range(3):
        checker.check(sign())
    assert provider.asked == 1
    provider.keys = key_set("one", "two")
    with pytest.raises(AuthenticationFailed, match="unknown key"):
        checker.check(sign("two"))
    checker.now_ms += UNKNOWN_KEY_RELOAD_MS + 1
    checker.check(sign("two"))
    for _ in range(3):
        with pytest.raises(AuthenticationFailed, match="unknown key"):
            checker.check(sign(kid="three"))
    assert provider.asked == 2
    provider.keys = b"broken"
    checker.now_ms += KEYS_RELOAD_MS + 1
    checker.check(sign("two"))
    provider.keys = key_set("two")
    checker.now_ms += KEYS_RELOAD_MS + 1
    with pytest.raises(AuthenticationFailed, match="unknown key"):
        checker.check(sign("one"))
    assert provider.asked == 4


@pytest.mark.parametrize(
    ("changes", "kid", "refusal"),
    [
        ({}, "", None),
        ({"use": "sig", "alg": "RS256", "key_ops": ["verify"]}, "", None),
        ({"use": "enc"}, "", "unknown key"),
        ({"key_ops": ["encrypt"]}, "", "unknown key"),
        ({"alg": "PS512"}, "", "alg"),
        ({"kid": None}, "", None),
        ({"kid": None}, None, None),
        ({"kid": "other"}, "", "unknown key"),
    ],
    ids=str,
)
def test_signature_must_match_its_entry_in_the_key_set(
    changes: dict[str, Any], kid: str | None, refusal: str | None, tmp_path: Any
) -> None:
    """The set has two keys. Either both have a key id or neither has."""
    one, two = (json.loads(key_set(name))["keys"][0] for name in ("one", "two"))
    one |= changes
    if one["kid"] is None:
        del one["kid"], two["kid"]
    path = tmp_path / "keys.json"
    path.write_text(json.dumps({"keys": [one, two]}))
    checker = Checker(oauth_keys=str(path))
    if refusal is None:
        assert checker.check(sign(kid=kid))[0] == "ann"
    else:
        with pytest.raises(AuthenticationFailed, match=refusal):
            checker.check(sign(kid=kid))


def test_misleading_settings_cause_a_warning() -> None:
    for settings, doubt in (
        ({"client_certificates": "required"}, "neither certificate nor login"),
        ({"client_certificates": "required", "login": "required"}, "needs to log in"),
        ({"client_certificates": "required", "tls": "required"}, None),
        ({"client_certificates": "optional"}, None),
        ({"principal_rules": "RULE:^CN=(.*)$/$1/"}, "no client is asked for a certificate"),
        ({"oauth_issuer": "me"}, "token logins are disabled"),
        ({"oauth_keys": "/keys", "oauth_audience": "us"}, None),
    ):
        found = SecurityConfig(**settings).doubt
        assert found is None if doubt is None else doubt in str(found), settings


def test_location_of_the_key_set_is_validated(provider: Provider) -> None:
    for source in ("http://example.org/keys", "keys.json", "ftp://example.org/keys", ""):
        with pytest.raises(ConfigError, match="oauth_keys"):
            SecurityConfig(oauth_keys=source)
    assert "no audience" in str(SecurityConfig(oauth_keys="https://example.org/keys").doubt)
    with pytest.raises(OSError, match="redirects elsewhere"):
        read_keys(f"{provider.address}moved")
    assert provider.asked == 1


PIECES = st.lists(
    st.sampled_from(["n,,", "n,a=ann,", "y,,", "\1", "auth=Bearer x", "auth=", "host=x", ",", "=", "é"])
)


@pytest.mark.parser
@given(PIECES.map("".join).map(str.encode) | st.binary())
def test_any_oauthbearer_message_is_parsed_or_rejected(message: bytes) -> None:
    with suppress(AuthenticationFailed):
        token, wanted = decode_token(message)
        assert token
        assert wanted in ("", "ann")


def test_client_message_encodes_the_token() -> None:
    assert decode_token(encode_token("a.b.c")) == ("a.b.c", "")
    assert decode_token(b"n,a=ann,\1host=x\1auth=bearer a.b.c\1traceId=1\1\1") == ("a.b.c", "ann")

"""SCRAM-SHA-256 and SCRAM-SHA-512 (RFC 5802, RFC 7677): both sides prove that they know a password, or keys
derived from it, without sending it.

::

    client                                             server
      n,,n=ann,r=<nonce>                          ->
                                                  <-   r=<nonce and more>,s=<salt>,i=<iterations>
      c=biws,r=<the same>,p=<proof>               ->
                                                  <-   v=<signature>

Names and passwords are used unchanged, in UTF-8, as in Kafka's clients. Those clients do not apply SASLprep,
so a library that applies it would derive different keys for some passwords. The cryptographic primitives come
from :mod:`hashlib` and :mod:`hmac`.
"""

import base64
import binascii
import hashlib
import hmac
import secrets
from collections.abc import Callable
from typing import Final

from raftlog.errors import AuthenticationFailed, ConfigError
from raftlog.security.users import Verifier

HASHES: Final = {"SCRAM-SHA-256": "sha256", "SCRAM-SHA-512": "sha512"}
"""Maps each SCRAM mechanism to the name of its hash function."""
ITERATIONS: Final = 16_384
"""The iteration count of new verifiers, which is the highest that Kafka's tools accept. It costs a client 10
to 30 ms of CPU time per login, and an attacker the same per guess. The broker computes no iterations during a
SCRAM login.
"""
SALT_BYTES_MAX: Final = 1024
"""The maximum length of a salt. It is limited because clients choose the salt and every broker stores it."""
ITERATIONS_MIN: Final = 4096
"""The minimum iteration count, as in Kafka and RFC 7677. A client rejects a lower count, so that a fake
server cannot obtain a proof from which the password is easy to guess.
"""
ITERATIONS_MAX: Final = 1_000_000
SALT_BYTES: Final = 24
_NONCE_BYTES: Final = 24
_NO_CHANNEL_BINDING: Final = ("n", "y")
"""The accepted GS2 flags at the start of the client's first message. Both mean that no channel binding is
used.
"""


def make_verifier(
    password: str, mechanism: str, *, salt: bytes | None = None, iterations: int = ITERATIONS
) -> Verifier:
    """Derive the verifier that a broker stores for a password. This takes tens of milliseconds.

    Args:
        password: any string.
        mechanism: one of HASHES.
        salt: the salt. By default, a random one is generated.
        iterations: the number of PBKDF2 iterations.
    """
    if salt is None:
        salt = secrets.token_bytes(SALT_BYTES)
    salted_password = _salted_password(password, mechanism, salt, iterations)
    return verifier_of(salted_password, mechanism, salt, iterations)


def make_verifiers(password: str) -> dict[str, Verifier]:
    """Derive a password's verifiers for all mechanisms, as stored in :class:`raftlog.security.users.User`.

    Raises:
        ConfigError: the password is empty, is not a string, or cannot be encoded as UTF-8.
    """
    if not isinstance(password, str) or not password:
        raise ConfigError("a password must be a non-empty string")
    try:
        password.encode()
    except UnicodeEncodeError:
        # The original exception would reveal part of the password.
        raise ConfigError("the password cannot be encoded as UTF-8") from None
    return {mechanism: make_verifier(password, mechanism) for mechanism in HASHES}


def verifier_of(salted_password: bytes, mechanism: str, salt: bytes, iterations: int) -> Verifier:
    """Derive the verifier from an already salted password, as Kafka's tools send it (KIP-554)."""
    digest = HASHES[mechanism]
    client_key = hmac.digest(salted_password, b"Client Key", digest)
    server_key = hmac.digest(salted_password, b"Server Key", digest)
    return Verifier(iterations, salt, hashlib.new(digest, client_key).digest(), server_key)


def password_matches(password: str, mechanism: str, verifier: Verifier) -> bool:
    """Return whether the verifier was derived from this password. This is as slow as deriving a verifier."""
    derived = make_verifier(password, mechanism, salt=verifier.salt, iterations=verifier.iterations)
    return hmac.compare_digest(derived.stored_key, verifier.stored_key)


def check_verifier(mechanism: str, verifier: Verifier) -> None:
    """Validate a verifier that a client has supplied.

    Raises:
        ConfigError: the verifier does not fit the mechanism, or has too few or too many iterations.
    """
    if mechanism not in HASHES:
        raise ConfigError(f"unknown mechanism {mechanism!r}: expected one of {', '.join(HASHES)}")
    if not ITERATIONS_MIN <= verifier.iterations <= ITERATIONS_MAX:
        raise ConfigError(
            f"a password must be hashed with {ITERATIONS_MIN} to {ITERATIONS_MAX} iterations, got "
            f"{verifier.iterations}"
        )

    size = hashlib.new(HASHES[mechanism]).digest_size
    if len(verifier.stored_key) != size or len(verifier.server_key) != size or not verifier.salt:
        raise ConfigError(
            f"the password verifier is not valid for {mechanism}: its stored key or server key has the "
            "wrong size, or its salt is empty"
        )
    if len(verifier.salt) > SALT_BYTES_MAX:
        raise ConfigError(f"a salt must have at most {SALT_BYTES_MAX} bytes, got {len(verifier.salt)}")


class ScramServer:
    """The server's side of one SCRAM login.

    Args:
        mechanism: one of HASHES.
        find: returns the verifier for a user name. It must also return one for unknown names, so that clients
            cannot find out which users exist.

    Attributes:
        name: the user's name, set by :meth:`challenge`.
        verifier: the user's verifier, set by :meth:`challenge`.
    """

    def __init__(self, mechanism: str, find: Callable[[str], Verifier]) -> None:
        self._digest = HASHES[mechanism]
        self._find_verifier = find
        self._binding = self._nonce = self._transcript = ""
        self.name = ""
        self.verifier: Verifier

    def challenge(self, message: bytes) -> bytes:
        """Process the client's first message, and return the challenge.

        Raises:
            AuthenticationFailed: the message is invalid.
        """
        # The message is "<channel binding flag>,<authorization id>,n=<user>,r=<nonce>". RFC 5802 calls the
        # part from "n=" on the bare message.
        binding, _, rest = _decode_utf8(message).partition(",")
        authorization, _, bare = rest.partition(",")
        if binding not in _NO_CHANNEL_BINDING:
            raise AuthenticationFailed("SCRAM: channel binding is not supported")
        self._binding = f"{binding},{authorization},"
        name, nonce = _attribute_values(bare, "n", "r")
        self.name = _unescape(name)
        if authorization not in ("", f"a={name}"):
            raise AuthenticationFailed("SCRAM: the authorization id must be empty or match the user name")

        self.verifier = self._find_verifier(self.name)
        self._nonce = nonce + new_nonce()
        salt = base64.b64encode(self.verifier.salt).decode()
        answer = f"r={self._nonce},s={salt},i={self.verifier.iterations}"
        # Both sides later sign the messages of the exchange.
        self._transcript = f"{bare},{answer}"
        return answer.encode()

    def verify(self, message: bytes) -> bytes:
        """Verify the client's proof, and return the server's signature.

        Raises:
            AuthenticationFailed: the client does not know the password.
        """
        without_proof, _, encoded_proof = _decode_utf8(message).rpartition(",p=")
        binding, nonce = _attribute_values(without_proof, "c", "r")
        proof = _decode_base64(encoded_proof)
        is_same_binding = _decode_base64(binding) == self._binding.encode()
        if not is_same_binding or not hmac.compare_digest(nonce.encode(), self._nonce.encode()):
            raise AuthenticationFailed(
                "SCRAM: the client's proof is not for this login: its nonce or channel binding differs "
                "from the earlier messages"
            )

        # The proof is the client key XOR the client's signature. Recover the key, and check that its hash is
        # the stored key (RFC 5802, section 3).
        transcript = f"{self._transcript},{without_proof}".encode()
        stored_key = self.verifier.stored_key
        client_key = _xor(proof, hmac.digest(stored_key, transcript, self._digest))
        if not hmac.compare_digest(hashlib.new(self._digest, client_key).digest(), stored_key):
            raise wrong_password()

        signature = hmac.digest(self.verifier.server_key, transcript, self._digest)
        return b"v=" + base64.b64encode(signature)


class ScramClient:
    """The client's side of one SCRAM login.

    Args:
        mechanism: one of HASHES.
        name: the user's name.
        password: the user's password.
    """

    def __init__(self, mechanism: str, name: str, password: str) -> None:
        self._mechanism = mechanism
        self._password = password
        self._nonce = new_nonce()
        self._client_first_bare = f"n={_escape(name)},r={self._nonce}"
        self._expected_server_signature = b""

    def first(self) -> bytes:
        """Return the client's first message."""
        return f"n,,{self._client_first_bare}".encode()

    def prove(self, challenge: bytes) -> bytes:
        """Return the proof that answers the server's challenge. This takes tens of milliseconds.

        Raises:
            AuthenticationFailed: the challenge is invalid.
        """
        text = _decode_utf8(challenge)
        digest = HASHES[self._mechanism]
        nonce, salt, count = _attribute_values(text, "r", "s", "i")
        # A count that is not a short decimal number becomes 0, which the range check below rejects.
        iterations = int(count) if count.isascii() and count.isdigit() and len(count) < 10 else 0
        if not nonce.startswith(self._nonce) or nonce == self._nonce:
            raise AuthenticationFailed(
                "SCRAM: the broker's challenge is not for this login: its nonce does not extend the "
                "client's nonce"
            )
        # With too few iterations, a fake server could guess the password from the proof.
        if not ITERATIONS_MIN <= iterations <= ITERATIONS_MAX:
            raise AuthenticationFailed(
                f"SCRAM: the broker asks for {count} iterations, expected {ITERATIONS_MIN} to "
                f"{ITERATIONS_MAX}"
            )

        salted = _salted_password(self._password, self._mechanism, _decode_base64(salt), iterations)
        client_key = hmac.digest(salted, b"Client Key", digest)
        stored_key = hashlib.new(digest, client_key).digest()
        server_key = hmac.digest(salted, b"Server Key", digest)

        final = f"c=biws,r={nonce}"  # "biws" is the header of the first message, "n,,", in base64.
        transcript = f"{self._client_first_bare},{text},{final}".encode()
        proof = _xor(client_key, hmac.digest(stored_key, transcript, digest))
        # Remember the signature with which the server must prove that it knows the verifier.
        self._expected_server_signature = hmac.digest(server_key, transcript, digest)
        return f"{final},p={base64.b64encode(proof).decode()}".encode()

    def check(self, answer: bytes) -> None:
        """Verify the server's final message.

        Raises:
            AuthenticationFailed: the server does not know the user's verifier, so it does not belong to this
                cluster.
        """
        (signature,) = _attribute_values(_decode_utf8(answer), "v")
        if not self._expected_server_signature or not hmac.compare_digest(
            _decode_base64(signature), self._expected_server_signature
        ):
            raise AuthenticationFailed(
                "the broker's SCRAM signature is wrong: the broker does not know this user's credentials, "
                "so it does not belong to the cluster"
            )


def wrong_password() -> AuthenticationFailed:
    """Return the error for both an unknown user and a wrong password, which must be indistinguishable."""
    return AuthenticationFailed("wrong user or password")


def new_nonce() -> str:
    """Return an unguessable random nonce of fixed length."""
    return secrets.token_urlsafe(_NONCE_BYTES)


def _salted_password(password: str, mechanism: str, salt: bytes, iterations: int) -> bytes:
    return hashlib.pbkdf2_hmac(HASHES[mechanism], password.encode(), salt, iterations)


def _decode_utf8(message: bytes) -> str:
    try:
        return message.decode()
    except UnicodeDecodeError:
        raise AuthenticationFailed("SCRAM: a message is not valid UTF-8") from None


def _attribute_values(text: str, *names: str) -> list[str]:
    """Parse a SCRAM message that must begin with the attributes in ``names``, and return their values.
    Further attributes are ignored.
    """
    given = text.split(",")
    if len(given) < len(names):
        raise AuthenticationFailed(
            f"SCRAM: a message lacks attributes: it must begin with the attributes {', '.join(names)}"
        )
    for name, attribute in zip(names, given, strict=False):
        if not attribute.startswith(f"{name}=") or len(attribute) < 3:
            raise AuthenticationFailed(f"SCRAM: a message lacks attribute {name}")
    return [attribute[2:] for attribute in given[: len(names)]]


def _decode_base64(encoded: str) -> bytes:
    try:
        return base64.b64decode(encoded, validate=True)
    except binascii.Error, ValueError:
        raise AuthenticationFailed(
            "SCRAM: a message has an attribute whose value is not valid base64"
        ) from None


def _xor(left: bytes, right: bytes) -> bytes:
    if len(left) != len(right):
        raise AuthenticationFailed("SCRAM: the proof has the wrong length")
    return (int.from_bytes(left) ^ int.from_bytes(right)).to_bytes(len(left))


def _escape(name: str) -> str:
    return name.replace("=", "=3D").replace(",", "=2C")


def _unescape(name: str) -> str:
    if name.count("=") != name.count("=2C") + name.count("=3D"):
        raise AuthenticationFailed(
            "SCRAM: in a user name, '=' must be written =3D and ',' must be written =2C"
        )
    return name.replace("=2C", ",").replace("=3D", "=")

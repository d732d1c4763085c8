"""A certificate authority without a key usage is accepted, as Kafka's clients accept it."""

import contextlib
import ssl
import threading
import urllib.error
from datetime import UTC, datetime, timedelta
from http.client import HTTPSConnection
from http.server import BaseHTTPRequestHandler, HTTPServer
from ipaddress import ip_address

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from raftlog.net.tls import trust
from raftlog.security.oauth import read_keys

KEY_SET = b'{"keys": [{"kty": "OKP", "crv": "Ed25519", "x": "11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"}]}'
"""The example key of RFC 8037."""


def issue(name, extension, issuer_key=None):
    """Return a key and its PEM certificate, which has only this extension."""
    key = ec.generate_private_key(ec.SECP256R1())
    now = datetime.now(UTC)
    builder = x509.CertificateBuilder(
        x509.Name.from_rfc4514_string("CN=authority"),
        x509.Name.from_rfc4514_string(f"CN={name}"),
        key.public_key(),
        x509.random_serial_number(),
        now - timedelta(days=1),
        now + timedelta(days=1),
    )
    return key, builder.add_extension(extension, False).sign(issuer_key or key, SHA256()).public_bytes(
        Encoding.PEM
    )


def plain_authority():
    return issue("authority", x509.BasicConstraints(ca=True, path_length=None))


class KeySet(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(KEY_SET)

    def log_message(self, *_):
        pass


@pytest.fixture
def server(tmp_path):
    """Serve a key set over TLS, with a certificate of the authority in ca.pem."""
    authority_key, authority = plain_authority()
    names = x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))])
    key, certificate = issue("server", names, authority_key)
    (tmp_path / "ca.pem").write_bytes(authority)
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    (tmp_path / "server.pem").write_bytes(private + certificate)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "server.pem")

    with HTTPServer(("127.0.0.1", 0), KeySet) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def test_a_client_accepts_a_plain_authority_but_no_other(server, tmp_path) -> None:
    def fetch(authority):
        with contextlib.closing(HTTPSConnection(*server.server_address, context=trust(authority))) as client:
            client.request("GET", "/")
            with client.getresponse() as response:
                return response.read()

    assert fetch((tmp_path / "ca.pem").read_bytes()) == KEY_SET
    with pytest.raises(ssl.SSLCertVerificationError):
        fetch(plain_authority()[1])


def test_oauth_keys_are_read_behind_a_plain_authority(server, tmp_path, monkeypatch) -> None:
    url = f"https://127.0.0.1:{server.server_port}/"
    with pytest.raises(urllib.error.URLError, match="CERTIFICATE_VERIFY_FAILED"):
        read_keys(url)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    assert len(read_keys(url)) == 1

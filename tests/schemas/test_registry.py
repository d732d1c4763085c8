"""Tests a schema registry that is unreachable, slow or requires a login."""

import json
import logging
import pickle
import threading
from base64 import b64encode
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, ClassVar

import pyarrow as pa
import pytest

from raftlog.errors import ConfigError, ConnectionLost, PermissionDenied, RaftlogError
from raftlog.schemas import Registry
from raftlog.schemas.schema_arguments import schema_of

LOGIN = "Basic " + b64encode(b"ada:s3cret").decode()
LATEST = {
    "subject": "t-value",
    "version": 1,
    "id": 1,
    "schema": json.dumps({"type": "record", "name": "T", "fields": [{"name": "id", "type": "long"}]}),
}


class Answers(BaseHTTPRequestHandler):
    """A fake registry that requires a login. One subject works, one never responds, and one is broken."""

    released = threading.Event()
    asked: ClassVar[list[str]] = []

    def do_GET(self) -> None:
        status, found = 200, LATEST
        if self.headers["Authorization"] != LOGIN:
            status, found = 401, {"error_code": 401, "message": "who is ada:s3cret?"}
        elif "slow" in self.path:
            self.released.wait(60)
        elif "ids/7" in self.path:
            status, found = 403, {"error_code": 403, "message": "not for you"}
        elif "ids/8" in self.path:
            status, found = 404, "<html>no upstream</html>"
        elif "ids/9" in self.path or "ids/4294967295" in self.path:
            status, found = 404, {"error_code": 404, "message": "HTTP 404 Not Found"}
        elif "ids/5" in self.path:
            found = {"schema": json.dumps("long" if "subject=%3A.eu%3A" in self.path else "string")}
        elif "growing" in self.path:
            self.asked.append(self.path)
            found = LATEST | {"id": len(self.asked)}
        elif "broken" in self.path:
            status, found = 500, {"error_code": 50001, "message": "no disk for ada:s3cret"}
        elif "t-value" not in self.path:
            status, found = 404, {"error_code": 40401, "message": "Subject not found"}
        body = json.dumps(found).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: Any) -> None:
        """Suppress the server's request log."""


@pytest.fixture(scope="module")
def port() -> Iterator[int]:
    with ThreadingHTTPServer(("127.0.0.1", 0), Answers) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield server.server_port
        Answers.released.set()
        server.shutdown()
        thread.join()


def refusal(url: str, topic: str, error: type[RaftlogError], **settings: Any) -> str:
    """Return the message of the expected error, after checking that it does not contain the password."""
    registry = Registry(url, settings={"max.retries": 0} | settings)
    with pytest.raises(error) as raised:
        schema_of(registry, topic)
    said = f"{raised.value} {raised.value.__cause__} {registry!r}"
    assert "s3cret" not in said
    return said


def test_correct_credentials_are_accepted(port: int) -> None:
    registry = Registry(f"http://ada:s3cret@127.0.0.1:{port}")
    assert schema_of(registry, "t").required == {"id"}
    assert schema_of(registry, "t").__reduce__()[1][0] == pickle.loads(pickle.dumps(registry)) == registry


@pytest.mark.slow
def test_errors_name_the_cause_and_hide_the_login(port: int) -> None:
    url = f"http://ada:s3cret@127.0.0.1:{port}"
    where = f"registry http://…@127.0.0.1:{port}"
    assert f"{where} denied access to subject 't-value' (401): you can put credentials in its URL" in refusal(
        url.replace("ada:", "eve:"), "t", PermissionDenied
    )
    assert f"{where} has no subject 'other-value'" in refusal(url, "other", ConfigError)
    assert f"{where} does not respond" in refusal(url, "slow", ConnectionLost, timeout=0.2)
    assert "500 no disk for …" in refusal(url, "broken", ConnectionLost)
    with ThreadingHTTPServer(("127.0.0.1", 0), Answers) as closed:
        away = closed.server_port
    assert "does not respond" in refusal(f"http://ada:s3cret@127.0.0.1:{away}", "t", ConnectionLost)
    assert "registry ftp://…@x" in refusal("ftp://ada:s3cret@x", "t", ConfigError)


def test_credentials_are_never_logged(port: int, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.DEBUG):
        schema_of(Registry(f"http://ada:s%33cret@127.0.0.1:{port}"), "t")
    assert "/subjects/t-value" in caplog.text
    assert "cret" not in caplog.text


def test_value_with_a_forbidden_schema_affects_only_its_own_row(port: int) -> None:
    schema = schema_of(Registry(f"http://ada:s3cret@127.0.0.1:{port}"), "t")
    reasons = schema.decode(pa.array([b"\0\0\0\0\x07"], pa.binary())).reasons
    assert "denied access to schema 7 (403)" in reasons[0]


def test_the_latest_schema_is_asked_for_each_time(port: int) -> None:
    connection = Registry(f"http://ada:s3cret@127.0.0.1:{port}")._connection()
    assert [connection.latest("growing").id for _ in range(3)] == [1, 2, 3]


def test_only_the_registrys_own_404_means_that_a_schema_is_missing(port: int) -> None:
    schema = schema_of(Registry(f"http://ada:s3cret@127.0.0.1:{port}"), "t")
    for number in (8, 9):
        with pytest.raises(ConnectionLost, match=f"failed to return schema {number}: 404"):
            schema.decode(pa.array([b"\0" + number.to_bytes(4, "big")], pa.binary()))
    reasons = schema.decode(pa.array([b"\0\0\0\0\x06", b"\0\xff\xff\xff\xff"], pa.binary())).reasons
    assert ["has no schema" in each for each in reasons.values()] == [True, True]


def test_ids_are_looked_up_in_the_context_of_their_subject(port: int) -> None:
    connection = Registry(f"http://ada:s3cret@127.0.0.1:{port}")._connection()
    found = [connection.named([5], subject)[5].text for subject in ("t-value", ":.eu:t-value", "t-value")]
    assert found == ['"string"', '"long"', '"string"']

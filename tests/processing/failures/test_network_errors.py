"""Tests that the errors which real client libraries raise are told apart, with servers on loopback."""

from __future__ import annotations

import asyncio
import errno
import socket
import threading
import urllib.request
from contextlib import contextmanager, suppress

import pytest

from raftlog.client.work.network_errors import is_network_failure, refusal_delay_s

RESPONSES = {
    "hangs up": b"",
    "cuts the body": b"HTTP/1.1 200 OK\r\nContent-Length: 99\r\n\r\nab",
    **{status: b"HTTP/1.1 %d X\r\nContent-Length: 0\r\n\r\n" % status for status in (400, 502, 503)},
    429: b"HTTP/1.1 429 X\r\nretry-after: 17\r\nContent-Length: 0\r\n\r\n",
}


@contextmanager
def server(behaviour):
    """Yield the port of a server that refuses connections, stays silent, or sends one of ``RESPONSES``."""

    def respond():
        with suppress(OSError):
            while True:
                with listener.accept()[0] as connection:
                    connection.recv(65536)
                    connection.sendall(RESPONSES[behaviour])

    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        if behaviour != "refuses":
            listener.listen()
        if behaviour in RESPONSES:
            threading.Thread(target=respond, daemon=True).start()
        yield listener.getsockname()[1]
        with suppress(OSError):
            listener.shutdown(socket.SHUT_RDWR)


def with_requests(url, timeout):
    with pytest.importorskip("requests").Session() as session:
        session.trust_env = False
        session.get(url, timeout=timeout).raise_for_status()


def with_httpx(url, timeout):
    pytest.importorskip("httpx2").get(url, timeout=timeout, trust_env=False, verify=False).raise_for_status()


def with_aiohttp(url, timeout):
    aiohttp = pytest.importorskip("aiohttp")

    async def get():
        limit = aiohttp.ClientTimeout(timeout)
        async with (
            aiohttp.ClientSession(timeout=limit, raise_for_status=True) as session,
            session.get(url) as got,
        ):
            await got.read()

    asyncio.run(get())


def with_urllib(url, timeout):
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=timeout) as got:
            got.read()
    except urllib.error.HTTPError as error:
        error.close()
        raise


def with_botocore(url, timeout):
    config = pytest.importorskip("botocore.config").Config(
        read_timeout=timeout, retries={"total_max_attempts": 1}, proxies={}, defaults_mode="legacy"
    )
    login = {"region_name": "none", "aws_access_key_id": "a", "aws_secret_access_key": "b"}
    session = pytest.importorskip("botocore.session").Session()
    client = session.create_client("s3", endpoint_url=url, config=config, **login)
    client.get_object(Bucket="b", Key="k")["Body"].read()


@pytest.mark.slow_cases("with_httpx-refuses")
@pytest.mark.parametrize("behaviour", ["refuses", "is silent", *RESPONSES])
@pytest.mark.parametrize(
    "get",
    [
        with_requests,
        with_httpx,
        with_aiohttp,
        with_urllib,
        pytest.param(with_botocore, marks=pytest.mark.slow),
    ],
)
def test_network_failures_and_refusals_are_recognized(get, behaviour):
    with server(behaviour) as port, pytest.raises(Exception) as caught:  # noqa: PT011
        get(f"http://127.0.0.1:{port}", 0.05 if behaviour == "is silent" else 600)
    assert is_network_failure(caught.value) == (behaviour != 400)
    assert refusal_delay_s(caught.value) == {"refuses": 0, 503: 0, 429: 17}.get(behaviour)


def test_an_unreachable_grpc_server_is_a_network_failure():
    grpc = pytest.importorskip("grpc")
    with (
        server("refuses") as port,
        grpc.insecure_channel(f"127.0.0.1:{port}", [("grpc.enable_http_proxy", 0)]) as channel,
        pytest.raises(grpc.RpcError) as caught,
    ):
        channel.unary_unary("/a/b")(b"")
    assert is_network_failure(caught.value)
    assert refusal_delay_s(caught.value) == 0


@pytest.mark.parametrize(
    ("name", "message", "is_refusal"),
    [
        ("OperationalError", 'connection to server at "db", port 5432 failed: Connection refused', True),
        ("OperationalError", "connection failed: FATAL:  the database system is starting up", True),
        ("OperationalError", "(2003, \"Can't connect to MySQL server on 'db'\")", True),
        ("OperationalError", "consuming input failed: server closed the connection unexpectedly", False),
        ("OperationalError", "the connection is closed", False),
        ("InterfaceError", "connection already closed", False),
    ],
)
def test_a_database_has_refused_only_if_the_connection_was_never_established(name, message, is_refusal):
    error = type(name, (Exception,), {})(message)
    assert is_network_failure(error)
    assert (refusal_delay_s(error) is not None) == is_refusal


def test_the_text_of_a_record_in_another_error_is_not_a_refusal():
    assert refusal_delay_s(ValueError("cannot parse the line 'connection refused'")) is None


def test_causes_and_groups_are_searched():
    wrapped = RuntimeError("the SDK has failed")
    wrapped.__context__, wrapped.__suppress_context__ = OSError(errno.EHOSTUNREACH, "no route"), True
    assert is_network_failure(ExceptionGroup("tasks", [ValueError(), wrapped]))
    assert is_network_failure(socket.gaierror())


def test_other_errors_are_not_network_failures():
    class OddError(Exception):
        response = property(lambda _: 1 // 0)

    cycle = KeyError("connection")
    cycle.__cause__ = cycle
    assert not any(map(is_network_failure, [cycle, FileNotFoundError(2, "x"), OddError(), SystemExit(1)]))

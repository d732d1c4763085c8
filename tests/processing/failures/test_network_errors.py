"""Tests that the errors which real client libraries raise are told apart, with servers on loopback."""

from __future__ import annotations

import asyncio
import errno
import json
import socket
import sqlite3
import subprocess
import sys
import threading
import urllib.request
from contextlib import closing, contextmanager, suppress

import pytest

from raftlog import RetryLater
from raftlog.client.work.network_errors import Refusal, is_network_failure, refusal_delay_s, refusal_of

RESPONSES = {
    "hangs up": b"",
    "cuts the body": b"HTTP/1.1 200 OK\r\nContent-Length: 99\r\n\r\nab",
    **{status: b"HTTP/1.1 %d X\r\nContent-Length: 0\r\n\r\n" % status for status in (400, 502, 503)},
    429: b"HTTP/1.1 429 X\r\nretry-after: 17\r\nContent-Length: 0\r\n\r\n",
}


@contextmanager
def server(behaviour):
    """Yield the port of a server that refuses connections, stays silent, or sends a response.

    ``behaviour`` is "refuses", "is silent", a key of ``RESPONSES``, or the bytes of the response.
    """
    response = behaviour if isinstance(behaviour, bytes) else RESPONSES.get(behaviour)

    def respond():
        with suppress(OSError):
            while True:
                with listener.accept()[0] as connection:
                    connection.recv(65536)
                    connection.sendall(response)
                    # Closing with a part of the request unread would reset the connection.
                    connection.shutdown(socket.SHUT_WR)
                    while connection.recv(65536):
                        pass

    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        if behaviour != "refuses":
            listener.listen()
        if response is not None:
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


def aws_client(service, url, timeout):
    config = pytest.importorskip("botocore.config").Config(
        read_timeout=timeout, retries={"total_max_attempts": 1}, proxies={}, defaults_mode="legacy"
    )
    login = {"region_name": "none", "aws_access_key_id": "a", "aws_secret_access_key": "b"}
    session = pytest.importorskip("botocore.session").Session()
    return session.create_client(service, endpoint_url=url, config=config, **login)


def with_botocore(url, timeout):
    aws_client("s3", url, timeout).get_object(Bucket="b", Key="k")["Body"].read()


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
    kinds = {"refuses": Refusal.NO_CONNECTION, 503: Refusal.REJECTION, 429: Refusal.REJECTION}
    assert refusal_of(caught.value) is kinds.get(behaviour)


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
    assert refusal_of(caught.value) is Refusal.NO_CONNECTION


def http_response(status, header="Server: test", body=""):
    head = f"HTTP/1.1 {status} X\r\n{header}\r\nConnection: close\r\nContent-Length: {len(body)}"
    return f"{head}\r\n\r\n{body}".encode()


def error_of(call, *args, **kwargs):
    with pytest.raises(Exception) as caught:  # noqa: PT011
        call(*args, **kwargs)
    return caught.value


@pytest.mark.parametrize("library", ["requests", "urllib3"])
@pytest.mark.parametrize("status", [429, 503, 502])
def test_a_rejection_is_recognized_behind_the_retries_of_urllib3(library, status):
    requests, urllib3 = pytest.importorskip("requests"), pytest.importorskip("urllib3")
    retry = urllib3.Retry(1, status_forcelist=[status])
    with requests.Session() as session, urllib3.PoolManager(retries=retry) as pool:
        session.trust_env = False
        session.mount("http://", requests.adapters.HTTPAdapter(max_retries=retry))
        with server(http_response(status)) as port:
            client = session if library == "requests" else pool
            error = error_of(client.request, "GET", f"http://127.0.0.1:{port}")
    assert is_network_failure(error)
    assert refusal_of(error) is (None if status == 502 else Refusal.REJECTION)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "reason", "is_rejection"),
    [
        ("ProvisionedThroughputExceededException", None, True),
        ("RequestLimitExceeded", None, True),
        ("ThrottlingException", None, True),
        ("TransactionCanceledException", "ThrottlingError", True),
        ("TransactionCanceledException", "ProvisionedThroughputExceeded", True),
        ("TransactionCanceledException", "ConditionalCheckFailed", False),
        ("LimitExceededException", None, False),
        ("ValidationException", None, False),
    ],
)
def test_the_throttling_of_dynamodb_is_a_rejection(code, reason, is_rejection):
    body = {"__type": f"com.amazonaws.dynamodb.v20120810#{code}", "message": "no"}
    if reason is not None:
        body["CancellationReasons"] = [{"Code": "None"}, {"Code": reason}]
    items = [{"Put": {"TableName": "orders", "Item": {"id": {"S": "1"}}}}]
    with server(http_response(400, body=json.dumps(body))) as port:
        client = aws_client("dynamodb", f"http://127.0.0.1:{port}", 600)
        error = error_of(client.transact_write_items, TransactItems=items)
    assert error.response["Error"]["Code"] == code
    assert refusal_of(error) is (Refusal.REJECTION if is_rejection else None)
    assert is_network_failure(error) == is_rejection


@pytest.mark.parametrize(
    "date",
    [
        "Mon, 01 Jan 99999999999 00:00:00 GMT",
        "Mon, 01 Jan 2030 99999999999:00:00 GMT",
        "Mon, 01 Jan 2030 00:00:00 +99999999999999999999",
    ],
)
def test_an_absurd_date_in_retry_after_means_one_second(date):
    with server(http_response(429, f"Retry-After: {date}")) as port:
        error = error_of(with_requests, f"http://127.0.0.1:{port}", 600)
    assert refusal_delay_s(error) == RetryLater(date).delay == 1


@pytest.mark.parametrize("library", ["sqlite3", pytest.param("sqlalchemy", marks=pytest.mark.slow)])
def test_sqlite_is_waited_for_if_it_is_locked_or_full_but_not_for_bad_input(library, tmp_path):
    path = tmp_path / "db"

    def execute(*statements):
        with closing(sqlite3.connect(path, timeout=0)) as database:
            if library == "sqlalchemy":
                engine = pytest.importorskip("sqlalchemy").create_engine(
                    "sqlite://", creator=lambda: database
                )
                with engine.connect() as connection:
                    return [connection.exec_driver_sql(statement) for statement in statements]
            return [database.execute(statement) for statement in statements]

    execute("CREATE TABLE t (a)")
    bad_input = [error_of(execute, f"SELECT {value}") for value in ("json('{')", "abs(-9223372036854775808)")]
    full = error_of(execute, "PRAGMA max_page_count = 2", "INSERT INTO t VALUES (zeroblob(100000))")
    with closing(sqlite3.connect(path)) as holder:
        holder.execute("BEGIN EXCLUSIVE")
        locked = error_of(execute, "INSERT INTO t VALUES (1)")

    errors = [*bad_input, full, locked]
    assert {type(error).__name__ for error in errors} == {"OperationalError"}
    assert [is_network_failure(error) for error in errors] == [False, False, True, True]


def test_a_subprocess_that_times_out_is_local():
    command = [sys.executable, "-S", "-c", "import signal; signal.pause()", "connection refused"]
    error = error_of(subprocess.run, command, timeout=0.01)
    assert isinstance(error, subprocess.TimeoutExpired)
    assert (is_network_failure(error), refusal_of(error)) == (False, None)


@pytest.mark.parametrize("attribute", ["sqlstate", "pgcode"])
@pytest.mark.parametrize(
    ("code", "is_network"), [("54000", False), ("53100", True), ("55P03", True), (None, True)]
)
def test_only_the_sqlstate_of_an_exceeded_limit_is_local(attribute, code, is_network):
    error = type("OperationalError", (Exception,), {attribute: code})()
    assert is_network_failure(error) == is_network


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

"""Tests TLS on real loopback sockets, with both asyncio's event loop and uvloop."""

import asyncio
import gc
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import uvloop
from waiting import PATIENCE_S

from raftlog.errors import (
    AuthenticationFailed,
    ConfigError,
    ConnectionLost,
    TlsRequired,
    UntrustedCertificate,
)
from raftlog.net import first_byte
from raftlog.net.connection import RpcConnection
from raftlog.net.network import real_runtime
from raftlog.net.server import RpcServer
from raftlog.net.stream import Limits
from raftlog.net.tls import CertificateFiles, ClientTls, ServerTls, certificate_names
from raftlog.security import authority
from raftlog.security.authority import CLOCK_SKEW, VALIDITY, Authority
from raftlog.security.settings import SecurityConfig
from tests.net.net_world import SECRET, Recorder, broker, client, produce

NO_FILES = CertificateFiles()
BY_SECRET = ClientTls.by_secret(SECRET)


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lengthen the handshake timeouts, because the machine may be slow."""
    monkeypatch.setattr(first_byte, "FIRST_BYTE_S", PATIENCE_S)
    monkeypatch.setattr(first_byte, "HANDSHAKE_S", PATIENCE_S)


@pytest.fixture(params=[uvloop.new_event_loop, asyncio.new_event_loop], ids=["uvloop", "asyncio"])
def run(request: pytest.FixtureRequest) -> Callable[[Callable[[], Awaitable[None]]], None]:
    def run(main: Callable[[], Awaitable[None]]) -> None:
        async def bounded() -> None:
            async with asyncio.timeout(PATIENCE_S):
                await main()

        with asyncio.Runner(loop_factory=request.param) as runner:
            runner.run(bounded())

    return run


def server_tls(files: CertificateFiles = NO_FILES, **settings: object) -> ServerTls:
    return ServerTls(SECRET, certificate_names(), lambda: SecurityConfig(**settings), files)


@asynccontextmanager
async def served(tls: ServerTls) -> AsyncIterator[RpcServer]:
    limits = Limits(handshake_seconds=PATIENCE_S)
    server = RpcServer(real_runtime(1), broker(1), SECRET, Recorder(), limits, tls)
    await server.start("127.0.0.1", 0)
    try:
        yield server
    finally:
        await server.close()
        assert not server.connections


async def dial(server: RpcServer, tls: ClientTls | None = BY_SECRET) -> RpcConnection:
    assert server.local.address is not None
    return await RpcConnection.open(
        real_runtime(2), *server.local.address, client(), SECRET, tls=tls, timeout=PATIENCE_S
    )


async def until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110 - conditions are of the outside, there is no event to wait for
        await asyncio.sleep(0.001)


def write(folder: Path, pem: bytes, *, key: bytes = b"") -> CertificateFiles:
    """Write a certificate and its key, or another ``key``, as a tool that renews them would."""
    own_key, certificate = pem.split(b"-----BEGIN CERTIFICATE-----")
    (folder / "tls.key").write_bytes(key or own_key)
    (folder / "tls.crt").write_bytes(b"-----BEGIN CERTIFICATE-----" + certificate)
    return CertificateFiles(str(folder / "tls.crt"), str(folder / "tls.key"))


@pytest.mark.slow
def test_one_port_accepts_frames_of_all_sizes_with_and_without_tls(run) -> None:
    async def main() -> None:
        async with served(server_tls()) as server:
            for tls in (BY_SECRET, None):
                connection = await dial(server, tls)
                payloads = [bytes([i]) * size for i, size in enumerate((0, 1, 500, 70_000, 2_000_000) * 2)]
                answers = [connection.request(produce(i), (payload,)) for i, payload in enumerate(payloads)]
                for answer, payload in zip(answers, payloads, strict=True):
                    assert (await answer)[1] == payload
                connection.close()

    run(main)


def test_a_cluster_that_requires_tls_refuses_others(run) -> None:
    async def main() -> None:
        async with served(server_tls(tls="required")) as server:
            with pytest.raises(TlsRequired):
                await dial(server, None)
            await (await dial(server)).request(produce())

    run(main)


@pytest.mark.parametrize(
    ("names", "age", "trusted", "message"),
    [
        (["localhost"], timedelta(0), SECRET, "is not valid for '127.0.0.1'"),
        (["127.0.0.1"], VALIDITY, SECRET, "has expired"),
        (["127.0.0.1"], -2 * CLOCK_SKEW, SECRET, "is not valid yet"),
        (
            ["127.0.0.1"],
            timedelta(0),
            b"another cluster",
            "not signed by an authority that this client trusts",
        ),
    ],
)
def test_a_wrong_certificate_is_refused_with_the_reason(
    run, tmp_path: Path, names: list[str], age: timedelta, trusted: bytes, message: str
) -> None:
    files = write(tmp_path, Authority(SECRET).issue(names, datetime.now(UTC) - age))

    async def main() -> None:
        async with served(server_tls(files)) as server:
            with pytest.raises(UntrustedCertificate, match=message) as raised:
                await dial(server, ClientTls(lambda: Authority(trusted).certificate))
            assert raised.value.hint
            # A client that knows the cluster secret still connects, because the broker shows it a built-in
            # certificate instead of the one in the files.
            await (await dial(server)).request(produce())

    run(main)


def test_a_proxy_that_strips_tls_from_one_side_is_detected(run) -> None:
    async def main() -> None:
        async with served(server_tls()) as server:
            assert server.local.address is not None
            options = await BY_SECRET.options("")

            async def pass_on(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
                there = await asyncio.open_connection(*server.local.address, **options)

                async def copy(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
                    while data := await source.read(65536):
                        target.write(data)
                    target.close()

                await asyncio.gather(copy(reader, there[1]), copy(there[0], writer))

            proxy = await asyncio.start_server(pass_on, "127.0.0.1", 0)
            async with proxy:
                port = proxy.sockets[0].getsockname()[1]
                with pytest.raises(AuthenticationFailed, match="only one end"):
                    await RpcConnection.open(
                        real_runtime(2), "127.0.0.1", port, client(), SECRET, timeout=PATIENCE_S
                    )

    run(main)


@pytest.mark.quick_cases("uvloop")
def test_files_are_read_again_when_they_change(
    run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("raftlog.net.tls.CHECK_S", -1.0)
    now, old, new = datetime.now(UTC), Authority(b"old"), Authority(b"new")
    first, second = (each.issue(["127.0.0.1"], now) for each in (old, new))
    files = write(tmp_path, first)
    by_old, by_new = (ClientTls(lambda each=each: each.certificate) for each in (old, new))

    async def main() -> None:
        tls = server_tls(files)
        await tls.check()
        async with served(tls) as server:
            (await dial(server, by_old)).close()
            write(tmp_path, second, key=first)
            for _ in range(3):
                (await dial(server, by_old)).close()
            assert caplog.text.count("keeping the previous certificate") == 1
            write(tmp_path, second)
            (await dial(server, by_new)).close()
            with pytest.raises(UntrustedCertificate):
                await dial(server, by_old)

    run(main)


def test_files_that_cannot_be_used_are_named_at_the_start(tmp_path: Path) -> None:
    files = CertificateFiles(str(tmp_path / "none.crt"), str(tmp_path / "none.key"))
    with pytest.raises(ConfigError, match=r"none\.crt"):
        asyncio.run(server_tls(files).check())


def test_a_brokers_own_certificate_is_renewed_long_before_it_expires(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        monkeypatch.setattr("raftlog.net.tls.CHECK_S", -1.0)
        tls = server_tls()
        first = await tls.context()
        assert await tls.context() is first
        later = datetime.now(UTC).timestamp() + 31 * 86_400
        monkeypatch.setattr("raftlog.net.tls.time.time", lambda: later)
        assert await tls.context() is not first

    asyncio.run(main())


def test_a_certificate_issued_while_the_clock_was_ahead_is_recreated(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise, clients would reject the certificate as not yet valid until real time caught up."""

    async def main() -> None:
        monkeypatch.setattr("raftlog.net.tls.CHECK_S", -1.0)
        right = datetime.now(UTC).timestamp()
        monkeypatch.setattr("raftlog.net.tls.time.time", lambda: right + 10 * 86_400)
        tls = server_tls()
        first = await tls.context()
        monkeypatch.setattr("raftlog.net.tls.time.time", lambda: right)
        second = await tls.context()
        assert second is not first
        assert await tls.context() is second

    asyncio.run(main())


@pytest.mark.parametrize("days", [-500, 500])
def test_clock_skew_does_not_block_peers_that_know_the_secret(
    run, days: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    # This shifts the certificate's validity, as if the server's clock were wrong.
    monkeypatch.setattr(authority, "CLOCK_SKEW", timedelta(days=-days))

    async def main() -> None:
        async with served(server_tls()) as server:
            (await dial(server)).close()
            by_authority = ClientTls(lambda: Authority(SECRET).certificate)
            with pytest.raises(UntrustedCertificate, match=r"has expired|is not valid yet"):
                await dial(server, by_authority)

    run(main)


@pytest.mark.quick_cases("uvloop")
def test_silent_and_half_open_connections_do_no_harm(run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(first_byte, "WAITING_MAX", 20)

    async def main() -> None:
        async with served(server_tls()) as server:
            address = server.local.address
            silent = [socket.create_connection(address) for _ in range(60)]
            begun = [socket.create_connection(address) for _ in range(60)]
            for each in begun:
                each.send(b"\x16\x03\x01")
            for tls in (BY_SECRET, None):
                await (await dial(server, tls)).request(produce())
            for each in (*silent[:40], *begun[:39]):
                each.settimeout(PATIENCE_S)
                assert await asyncio.to_thread(_ended, each)
        for each in (*silent, *begun):  # Closing the server must have closed the remaining connections.
            each.settimeout(PATIENCE_S)
            assert await asyncio.to_thread(_ended, each)
            each.close()

    run(main)


def _ended(connection: socket.socket) -> bool:
    try:
        return not connection.recv(1)
    except ConnectionResetError:
        return True


def test_a_silent_client_is_closed_after_a_while(run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(first_byte, "FIRST_BYTE_S", 0.05)

    async def main() -> None:
        async with served(server_tls()) as server:
            reader, writer = await asyncio.open_connection(*server.local.address)
            assert await reader.read() == b""
            writer.close()

    run(main)


@pytest.mark.slow
@pytest.mark.parametrize("tls", [BY_SECRET, None], ids=["TLS", "plaintext"])
def test_a_server_can_be_closed_at_any_moment(run, tls: ClientTls | None) -> None:
    async def main() -> None:
        for steps in range(60):
            async with served(server_tls()) as server:
                dials = [asyncio.create_task(dial(server, tls)) for _ in range(3)]
                for _ in range(steps):
                    await asyncio.sleep(0)
            for connection in await asyncio.gather(*dials, return_exceptions=True):
                if isinstance(connection, RpcConnection):
                    connection.close()
                else:
                    assert isinstance(connection, ConnectionLost)

    run(main)


@pytest.mark.slow
def test_closed_connections_leave_no_reference_cycles(run) -> None:
    def protocols() -> int:
        return sum(type(each).__name__ == "SSLProtocol" for each in gc.get_objects())

    async def main() -> None:
        async with served(server_tls()) as server:
            notes = server.handler
            assert isinstance(notes, Recorder)
            gc.collect()
            before = protocols()
            for _ in range(5):
                connection = await dial(server)
                assert protocols() == before + 2, (
                    "there should be one protocol object at each end of the connection"
                )
                connection.close()
                await until(lambda: not server.connections)
                del connection
                await until(lambda: bool(notes.closed))
                notes.opened.clear()
                notes.closed.clear()
                await until(lambda: protocols() == before)

    gc.disable()
    try:
        run(main)
    finally:
        gc.enable()


def test_connecting_to_a_server_without_tls_does_not_hang(run) -> None:
    async def main() -> None:
        async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await reader.read(1)
            writer.write(b"what?" * 10)
            writer.close()

        async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
            port = server.sockets[0].getsockname()[1]
            with pytest.raises(ConnectionLost, match="cannot connect"):
                await RpcConnection.open(
                    real_runtime(2), "127.0.0.1", port, client(), SECRET, tls=BY_SECRET, timeout=PATIENCE_S
                )

    run(main)


def test_a_strict_client_accepts_the_certificates() -> None:
    """Python verifies certificates strictly by default from version 3.13 on."""

    async def main() -> None:
        async with served(server_tls()) as server:
            context = ssl.create_default_context(cadata=Authority(SECRET).certificate.decode())
            context.verify_flags |= ssl.VERIFY_X509_STRICT
            _, writer = await asyncio.open_connection(*server.local.address, ssl=context)
            writer.close()

    asyncio.run(main())


def test_the_expiry_of_the_certificate_in_the_configured_files_is_reported(run, tmp_path: Path) -> None:
    """A renewed certificate is reported too, even before any client has connected."""

    async def main() -> None:
        assert await server_tls().expires_ms() == 0
        authority, now = Authority(SECRET), datetime.now(UTC).replace(microsecond=0)
        tls = server_tls(write(tmp_path, authority.issue(["localhost"], now - VALIDITY)))
        await tls.check()
        expected = (now - CLOCK_SKEW).timestamp() * 1000
        assert await tls.expires_ms() == expected
        write(tmp_path, authority.issue(["localhost", "renewed"], now))
        tls._last_check_s = -100.0  # Pretend that the files were last checked long ago.
        assert await tls.expires_ms() == expected + VALIDITY.total_seconds() * 1000

    run(main)


def test_clients_have_to_show_certificates_from_the_next_connection_on() -> None:
    """A restarted broker opens its port before it has loaded the setting that requires certificates."""

    async def scenario() -> None:
        settings = SecurityConfig()
        tls = ServerTls(SECRET, certificate_names(), lambda: settings, uses_client_certificates=True)
        assert (await tls.context()).verify_mode == ssl.CERT_NONE
        settings = SecurityConfig(tls="required", client_certificates="required")
        assert (await tls.context()).verify_mode == ssl.CERT_REQUIRED

    asyncio.run(scenario())

"""The behaviour that every Bucket must have, tested on a local folder and on stand-ins for S3 and Azure."""

import asyncio
import errno
import os
import random
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from raftlog.archive.bucket import Bucket
from raftlog.archive.folder_bucket import FolderBucket
from raftlog.archive.object_store import _settings, status_of
from raftlog.archive.open_bucket import open_bucket
from raftlog.archive.store_check import check_bucket
from raftlog.errors import ArchiveRefused, ArchiveUnavailable, ConfigError
from tests.archive.azurite import CONTAINER, azurite
from tests.archive.s3_servers import BUCKET, environment, minio, moto, seaweedfs


@pytest.fixture(scope="module")
def moto_endpoint() -> Iterator[str]:
    with moto() as endpoint:
        yield endpoint


@pytest.fixture(scope="module")
def minio_endpoint(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with minio(tmp_path_factory.mktemp("minio")) as endpoint:
        yield endpoint


@pytest.fixture(scope="module")
def seaweedfs_endpoint(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with seaweedfs(tmp_path_factory.mktemp("seaweedfs")) as endpoint:
        yield endpoint


@pytest.fixture(scope="module")
def azurite_environment() -> Iterator[dict[str, str]]:
    with azurite() as variables:
        yield variables


def bucket_at(endpoint: str, name: str, monkeypatch: pytest.MonkeyPatch) -> Bucket:
    for variable, value in environment(endpoint).items():
        monkeypatch.setenv(variable, value)
    return open_bucket(f"s3://{BUCKET}/{name}")


SLOW = [pytest.param(name, marks=pytest.mark.slow) for name in ("moto", "seaweedfs")]
AZURITE = pytest.param("azurite", marks=pytest.mark.slow)


@pytest.fixture(params=["folder", "minio", *SLOW, AZURITE])
def bucket(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Bucket:
    if request.param == "folder":
        return open_bucket((tmp_path / "a folder").as_uri())
    if request.param == "azurite":
        for variable, value in request.getfixturevalue("azurite_environment").items():
            monkeypatch.setenv(variable, value)
        return open_bucket(f"az://{CONTAINER}/{tmp_path.name}")
    endpoint = request.getfixturevalue(f"{request.param}_endpoint")
    return bucket_at(endpoint, tmp_path.name, monkeypatch)


async def names(bucket: Bucket, folder: str, after: str = "") -> list[str]:
    return [each.name async for part in bucket.list(folder, after) for each in part]


@pytest.mark.quick_cases("folder")
def test_an_object_is_created_once(bucket: Bucket) -> None:
    async def main() -> None:
        await bucket.create("cuts/7", b"first")
        with pytest.raises(FileExistsError, match="cuts/7"):
            await bucket.create("cuts/7", b"second")
        assert await bucket.read("cuts/7") == b"first"

    asyncio.run(main())


@pytest.mark.quick_cases("folder")
@pytest.mark.parametrize("bucket", ["folder", "minio", AZURITE], indirect=True)
def test_one_of_many_concurrent_creations_of_an_object_succeeds(bucket: Bucket) -> None:
    async def create(data: bytes) -> None:
        # MinIO closes the connection after it has rejected a creation, and the client may already be sending
        # another one over it. The bucket must not repeat that request itself, so every caller does.
        for _ in range(16):
            try:
                return await bucket.create("cuts/7", data)
            except ArchiveUnavailable as error:
                if status_of(error.__cause__ or error) is not None:
                    raise
        return await bucket.create("cuts/7", data)

    async def main() -> None:
        creates = [create(b"%d" % number) for number in range(16)]
        outcomes = await asyncio.gather(*creates, return_exceptions=True)
        winners = [number for number, outcome in enumerate(outcomes) if outcome is None]
        assert len(winners) == 1, outcomes
        assert sum(isinstance(outcome, FileExistsError) for outcome in outcomes) == 15, outcomes
        assert await bucket.read("cuts/7") == b"%d" % winners[0]

    asyncio.run(main())


@pytest.mark.quick_cases("folder")
def test_objects_are_read_in_part_and_as_a_whole(bucket: Bucket) -> None:
    data = bytes(range(256)) * 65_536  # This is large enough for a multipart upload.

    async def main() -> None:
        await bucket.put("volumes/t/0/one.vol", memoryview(data))
        assert await bucket.read("volumes/t/0/one.vol") == data
        assert await bucket.read("volumes/t/0/one.vol", 300, 20) == data[300:320]
        assert await bucket.read("volumes/t/0/one.vol", 300, 0) == b""
        assert await bucket.read("volumes/t/0/one.vol", len(data) - 5, 20) == data[-5:]
        assert await bucket.read("volumes/t/0/one.vol", len(data) - 5) == data[-5:]
        await bucket.put("volumes/t/0/one.vol", b"")
        assert await bucket.read("volumes/t/0/one.vol") == b""
        for name in ("volumes/t/0/two.vol", "volumes/u/0"):
            with pytest.raises(FileNotFoundError, match=name):
                await bucket.read(name)

    asyncio.run(main())


@pytest.mark.quick_cases("folder")
def test_an_object_is_written_in_pieces_of_any_size(bucket: Bucket) -> None:
    rng = random.Random(1)
    pieces = [rng.randbytes(rng.choice([0, 1, 1000, 300_000])) for _ in range(100)]

    async def main() -> None:
        for some in ([], pieces[:3], pieces, [*pieces, bytes(9 << 20), b"end"]):
            await bucket.put("a", *(memoryview(each) for each in some))
            assert await bucket.read("a") == b"".join(some)

    asyncio.run(main())


def test_a_listing_is_sorted_and_can_start_after_a_name(bucket: Bucket) -> None:
    written = ["a/1", "a/2", "a/b/1", "a/e", "a/c/d/1", "ab/1", "b"]

    async def main() -> None:
        assert await names(bucket, "") == []
        for name in reversed(written):
            await bucket.put(name, name.encode())
        assert await names(bucket, "") == sorted(written)
        inside = sorted(name for name in written if name.startswith("a/"))
        assert await names(bucket, "a") == inside
        for number, name in enumerate(inside):
            assert await names(bucket, "a", after=name) == inside[number + 1 :]
        assert await names(bucket, "a", after="a/b/0") == ["a/b/1", "a/c/d/1", "a/e"]
        assert await names(bucket, "nothing") == []
        (first, *_), *_ = [part async for part in bucket.list("a")]
        assert first.size == 3
        assert abs(first.modified_ms / 1000 - time.time()) < 3600

    asyncio.run(main())


def test_removal_deletes_an_object_and_is_idempotent(bucket: Bucket) -> None:
    async def main() -> None:
        for name in ("a/1", "a/2", "a/3"):
            await bucket.create(name, b"")
        await bucket.remove(["a/1", "a/3", "a/9"])
        assert await names(bucket, "a") == ["a/2"]
        await bucket.remove(["a/1"])
        await bucket.remove([])
        await bucket.create("a/1", b"again")

    asyncio.run(main())


def test_a_store_check_passes_and_leaves_no_objects(bucket: Bucket) -> None:
    async def main() -> None:
        steps = [step async for step in check_bucket(bucket)]
        assert [step.problem for step in steps] == [""] * 7
        assert await names(bucket, "") == []

    asyncio.run(main())


class Forgetful(FolderBucket):
    """A faulty store on which ``create`` overwrites an existing object."""

    async def create(self, name, data):
        await self.put(name, data)


class ReadOnly(FolderBucket):
    async def create(self, name, data):
        raise ArchiveRefused(f"{name}: access denied")


def test_a_store_check_finds_missing_capabilities(tmp_path: Path) -> None:
    async def problems(bucket: Bucket) -> list[str]:
        return [step.problem async for step in check_bucket(bucket)]

    found = asyncio.run(problems(Forgetful(tmp_path)))
    assert "only if absent" in found[1]
    assert "access denied" in asyncio.run(problems(ReadOnly(tmp_path)))[0]


@pytest.mark.slow
def test_a_missing_bucket_is_distinguished_from_a_missing_object(
    moto_endpoint: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    bucket_at(moto_endpoint, "folder", monkeypatch)
    bucket = open_bucket("s3://another-bucket/folder")

    async def main() -> None:
        for work in (bucket.create("a", b""), bucket.read("a"), bucket.put("a", b""), names(bucket, "")):
            with pytest.raises(ArchiveRefused, match="s3://another-bucket/folder: there is no such bucket"):
                await work

    asyncio.run(main())


def test_an_unreachable_store_is_reported_as_unavailable(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))  # The port is reserved, but refuses connections.
        bucket = bucket_at(f"http://127.0.0.1:{closed.getsockname()[1]}", "folder", monkeypatch)
        with pytest.raises(ArchiveUnavailable, match="s3://trial-bucket/folder/a"):
            asyncio.run(bucket.create("a", b""))


@pytest.mark.parametrize(("http", "is_signed"), [("false", False), ("true", True)])
def test_upload_payloads_are_signed_only_without_tls(
    http: str, is_signed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_ALLOW_HTTP", http)
    assert ("unsigned_payload" not in _settings("s3://bucket/folder")) is is_signed


def test_an_archive_folder_is_not_readable_by_other_users(tmp_path: Path) -> None:
    asyncio.run(FolderBucket(tmp_path / "new").put("a/b", b"secret"))
    for path in (tmp_path / "new", tmp_path / "new/a", tmp_path / "new/a/b"):
        assert path.stat().st_mode & 0o077 == 0, path


def test_an_interrupted_write_does_not_appear_in_listings(tmp_path: Path) -> None:
    bucket = FolderBucket(tmp_path)
    asyncio.run(bucket.put("a/b", b"1"))
    (tmp_path / "a" / ".partial-0123").write_bytes(b"half")
    assert asyncio.run(names(bucket, "a")) == ["a/b"]


def test_files_added_by_the_file_system_are_not_listed_as_objects(tmp_path: Path) -> None:
    """Otherwise a listing of the cuts would stop at such a file."""
    bucket = FolderBucket(tmp_path)
    asyncio.run(bucket.put("cuts/1", b"1"))
    (tmp_path / "cuts" / ".nfs00000000011a0b").write_bytes(b"removed, and still open")
    (tmp_path / ".snapshot" / "cuts").mkdir(parents=True)
    (tmp_path / ".snapshot" / "cuts" / "1").write_bytes(b"1")
    assert asyncio.run(names(bucket, "")) == ["cuts/1"]


def test_leftovers_of_a_killed_writer_are_removed_after_a_day(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The age is measured by the file system's clock, because this machine's clock may be days ahead."""
    monkeypatch.setattr(time, "time", lambda: 1e10)
    (tmp_path / "a").mkdir()
    new, old = tmp_path / "a" / ".partial-1", tmp_path / "a" / ".partial-2"
    for path, days in ((new, 0.9), (old, 1.1)):
        path.write_bytes(b"half")
        written_s = path.stat().st_mtime - days * 86_400
        os.utime(path, (written_s, written_s))
    reader, writer = FolderBucket(tmp_path), FolderBucket(tmp_path)
    assert asyncio.run(names(reader, "")) == []
    assert old.exists()
    asyncio.run(writer.put("b/1", b"1"))
    assert asyncio.run(names(writer, "", after="b")) == ["b/1"]
    assert new.exists()
    assert asyncio.run(names(writer, "a")) == []
    assert (new.exists(), old.exists()) == (True, False)


@pytest.mark.parametrize(
    "url",
    [
        "",
        "bucket",
        "s3://",
        "s3:/bucket",
        "http://bucket",
        "file://host/folder",
        "file:///",
        "/folder",
        "s3://[x",
    ],
)
def test_other_urls_are_refused_with_an_example(url: str) -> None:
    with pytest.raises(ConfigError, match="s3://bucket/folder"):
        open_bucket(url)


@pytest.mark.parametrize("url", ["s3://key:secret@bucket/folder", "s3://bucket/folder?secret_key=secret"])
def test_credentials_in_a_url_are_refused_and_not_repeated(url: str) -> None:
    with pytest.raises(ConfigError, match="environment") as refused:
        open_bucket(url)
    assert "secret" not in str(refused.value)


def test_a_rejection_includes_the_stores_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without the store's message, a wrong key and a missing permission would look the same."""
    answer = (
        b'<?xml version="1.0" encoding="UTF-8"?>\n<Error><Code>SignatureDoesNotMatch</Code>'
        b"<Message>Check your key.</Message><StringToSign>secret</StringToSign></Error>"
    )
    with answering(403, answer) as endpoint:
        bucket = bucket_at(endpoint, "folder", monkeypatch)
        with pytest.raises(
            ArchiveRefused, match=r"403.*: SignatureDoesNotMatch: Check your key\."
        ) as refused:
            asyncio.run(bucket.create("a", b""))
    assert "xml" not in str(refused.value)
    assert "secret" not in str(refused.value)


def test_missing_credentials_are_named(monkeypatch: pytest.MonkeyPatch) -> None:
    """A local server simulates the error of a machine that has neither keys nor a role.

    The test does set keys, so that the library never queries the real metadata service.
    """
    with answering(500, b"") as endpoint:
        bucket = bucket_at(f"{endpoint}/latest/api/token", "folder", monkeypatch)
        with pytest.raises(ArchiveUnavailable, match="folder/a: there are no credentials"):
            asyncio.run(bucket.create("a", b""))


def test_not_found_on_a_write_is_not_reported_as_a_missing_object(monkeypatch: pytest.MonkeyPatch) -> None:
    """This happens if the store has aborted an upload, or if a proxy does not know the path."""
    with answering(404, b"") as endpoint:
        bucket = bucket_at(endpoint, "folder", monkeypatch)
        for work in (bucket.create("a", b""), bucket.put("a", b"")):
            with pytest.raises(ArchiveUnavailable, match="404"):
                asyncio.run(work)


@contextmanager
def answering(status: int, body: bytes) -> Iterator[str]:
    """Run a server that sends the same response to every PUT, and yield its endpoint."""

    class Handler(BaseHTTPRequestHandler):
        def do_PUT(self) -> None:
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            self.send_response(status)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()


LAST_REQUEST = """
import asyncio, threading
from raftlog.archive.open_bucket import open_bucket

hand_over = asyncio.BaseEventLoop.call_soon_threadsafe

def slowly(*arguments, **options):
    hand_over(*arguments, **options)
    threading.Event().wait(0.1)

asyncio.BaseEventLoop.call_soon_threadsafe = slowly
try:
    asyncio.run(open_bucket("s3://bucket/folder").create("a", b""))
except PermissionError:
    pass
"""


def test_a_program_can_exit_right_after_its_last_request() -> None:
    """The interpreter exits while a thread of the library is still delivering the result."""
    with answering(403, b"") as endpoint:
        variables = os.environ | environment(endpoint)
        command = [sys.executable, "-c", LAST_REQUEST]
        result = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr


def test_nothing_is_written_below_the_mount_point_of_an_unmounted_share(tmp_path: Path) -> None:
    bucket = open_bucket((tmp_path / "share" / "default").as_uri(), exists=True)
    for work in (bucket.put("a", b""), bucket.create("a", b""), bucket.read("a"), names(bucket, "")):
        with pytest.raises(ArchiveUnavailable, match="is its file system mounted on this node"):
            asyncio.run(work)
    assert not list(tmp_path.iterdir())
    (tmp_path / "share" / "default").mkdir(parents=True)
    asyncio.run(bucket.put("a/b", b""))


@pytest.mark.slow
def test_a_full_or_unwritable_folder_is_not_reported_as_a_missing_object(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(number: int) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(Path, "unlink", lambda _: fail(errno.EROFS))
    bucket = FolderBucket(tmp_path)
    for number, error in [
        (errno.ENOSPC, ArchiveUnavailable),
        (errno.ENOENT, ArchiveUnavailable),
        (errno.EROFS, ArchiveRefused),
        (errno.EACCES, ArchiveRefused),
    ]:
        monkeypatch.setattr(os, "fsync", lambda _, number=number: fail(number))
        for work in (bucket.put("a/b", b"1"), bucket.create("a/b", b"1")):
            with pytest.raises(error, match="a/b'"):
                asyncio.run(work)


@pytest.mark.slow
def test_a_hanging_share_does_not_block_the_event_loops_threads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Logins and DNS lookups need the threads of the event loop's default executor."""
    goes_on = threading.Event()
    monkeypatch.setattr(os, "fsync", lambda _: goes_on.wait())

    async def main() -> None:
        bucket = FolderBucket(tmp_path)
        writes = [asyncio.ensure_future(bucket.put(f"a/{number}", b"")) for number in range(100)]
        await asyncio.sleep(0)  # Let the writes start.
        try:
            async with asyncio.timeout(10):
                assert await asyncio.to_thread(lambda: "done") == "done"
        finally:
            goes_on.set()
        await asyncio.gather(*writes)

    asyncio.run(main())

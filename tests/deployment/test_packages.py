"""Packing a folder, and storing the package in the topic."""

import asyncio
import io
import os
import random
import stat
import zipfile

import pytest

from raftlog import aio
from raftlog.deployment import folders, packages
from raftlog.deployment.declaration import Package
from raftlog.deployment.folders import zip_folder
from raftlog.deployment.packages import (
    TOPIC,
    delete_packages,
    digest_of,
    list_packages,
    load_package,
    store_package,
)
from raftlog.errors import ConfigError, PackageUnreadable


def write(folder, files):
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content if isinstance(content, bytes) else content.encode())
    return folder


def names(folder, excludes=()):
    return zipfile.ZipFile(io.BytesIO(zip_folder(folder, excludes))).namelist()


def digest(folder, runtime_env=b"{}"):
    return digest_of(Package(runtime_env, zip_folder(folder)))


def test_secrets_environments_and_ignored_files_are_left_out(tmp_path):
    kept = {"a.py": "", "env/config.py": "", "sub/keep.log": "", "sub/data/b.py": ""}
    left_out = [".git/HEAD", ".env", "sub/.env", "any/pyvenv.cfg", "any/lib.py", "conda/conda-meta/history"]
    left_out += ["__pycache__/a.pyc", "a.log", "sub/b.log", "data/big", "notes.md"]
    write(tmp_path, kept | dict.fromkeys(left_out, ""))
    write(tmp_path, {".gitignore": "*.log\n/data/\n", "sub/.gitignore": "!keep.log\n"})
    os.mkfifo(tmp_path / "pipe")
    assert set(names(tmp_path, ["*.md"])) == {*kept, ".gitignore", "sub/.gitignore"}


def test_the_gitignore_of_the_enclosing_repository_counts(tmp_path):
    write(tmp_path, {".gitignore": "a.py", "repo/.git/HEAD": "", "repo/.gitignore": "keys.json\nbuild/\n"})
    write(tmp_path / "repo", {"app/a.py": "", "app/keys.json": "", "build/a.py": ""})
    assert names(tmp_path / "repo/app") == ["a.py"]
    assert names(tmp_path / "repo/build") == ["a.py"]


def test_links_within_the_folder_become_copies(tmp_path):
    write(tmp_path, {"app/lib/a.py": "content", "venv/pyvenv.cfg": ""})
    (tmp_path / "app/b.py").symlink_to("lib/a.py")
    (tmp_path / "app/alias").symlink_to("lib")
    (tmp_path / "app/.venv").symlink_to(tmp_path / "venv")
    archive = zipfile.ZipFile(io.BytesIO(zip_folder(tmp_path / "app")))
    found = {name: archive.read(name) for name in archive.namelist()}
    assert found == dict.fromkeys(["alias/a.py", "b.py", "lib/a.py"], b"content")


@pytest.mark.parametrize(
    ("target", "message"),
    [("../secret", "outside"), ("..", "outside"), ("missing", "broken"), ("link", "broken"), (".", "cycle")],
)
def test_other_links_are_rejected_unless_ignored(tmp_path, target, message):
    write(tmp_path, {"secret": "", "app/a.py": ""})
    (tmp_path / "app/link").symlink_to(target)
    with pytest.raises(ConfigError, match=message):
        zip_folder(tmp_path / "app")
    assert names(tmp_path / "app", ["link"]) == ["a.py"]


def test_the_digest_depends_only_on_what_would_run(tmp_path):
    first = write(tmp_path / "first", {"a.py": "1", "b/c.py": "2"})
    second = write(tmp_path / "second", {"b/c.py": "2", "a.py": "1", "__pycache__/a.pyc": ""})
    os.utime(second / "a.py", (0, 0))
    (second / "a.py").chmod(0o600)
    assert digest(first) == digest(second)
    seen = {digest(first), digest(first, b'{"pip": []}'), digest_of(Package(b"{}", None))}
    (first / "a.py").chmod(0o755)
    seen.add(digest(first))
    (first / "a.py").rename(first / "A.py")
    seen.add(digest(first))
    seen.add(digest(write(first, {"A.py": "3"})))
    assert len(seen) == 6


@pytest.mark.quick_cases("UNPACKED_BYTES_MAX")
@pytest.mark.parametrize("limit", ["ZIP_BYTES_MAX", "UNPACKED_BYTES_MAX"])
def test_a_large_folder_is_rejected_with_its_largest_entries(tmp_path, monkeypatch, limit):
    monkeypatch.setattr(folders, limit, 1 << 20)
    write(tmp_path, {"a.py": "", "models/weights": random.Random(0).randbytes(2 << 20)})
    with pytest.raises(ConfigError, match=r"at most 1 MiB.*'models' \(2.0 MiB\)"):
        zip_folder(tmp_path)


def test_a_missing_folder_is_named(tmp_path):
    with pytest.raises(ConfigError, match=r"cannot package .*missing"):
        zip_folder(tmp_path / "missing")


@pytest.mark.parametrize("name", ["../a", "/etc/a", "a/../../b", "..\\a", "C:/a", "link"])
def test_a_file_cannot_land_outside_the_folder(name):
    buffer, entry = io.BytesIO(), zipfile.ZipInfo(name)
    entry.external_attr = (stat.S_IFLNK if name == "link" else stat.S_IFREG) << 16
    with zipfile.ZipFile(buffer, "w") as archive:
        archive.writestr(entry, "..")
    with pytest.raises(ConfigError, match="only regular files below its folder"):
        packages.check_package(Package(b"{}", buffer.getvalue()))


@pytest.fixture
def call(raftlog_log):
    """Calls a function of ``packages`` on a cluster that does not have the topic yet."""

    async def run(function, *arguments):
        async with aio.Log(raftlog_log.bootstrap) as log:
            return await function(log, *arguments)

    if TOPIC in raftlog_log.topics():
        raftlog_log.delete_topic(TOPIC)
    return lambda *arguments: asyncio.run(run(*arguments))


@pytest.fixture
def package(tmp_path):
    files = {"visible-name.py": "", "data": random.Random(0).randbytes(1_200_000)}
    return Package(b'{"pip": ["visible-name"]}', zip_folder(write(tmp_path, files)))


def stored_records(log):
    with log.consumer(TOPIC) as consumer:
        return list(consumer.records(until="end"))


@pytest.mark.slow
def test_packages_are_stored_encrypted_and_deleted(call, package, raftlog_log):
    assert call(list_packages) == {}
    small = Package(b"{}", None)
    first, second = call(store_package, package), call(store_package, small)
    assert (call(load_package, first), call(load_package, second)) == (package, small)
    assert not any(b"visible-name" in each.value for each in stored_records(raftlog_log))
    with raftlog_log.producer() as producer:
        for key, value in ((b"foreign", b"1"), (b"a" * 32, b"not a number"), (b"\xff", None)):
            producer.send(TOPIC, value, key, partition=1)
    assert call(list_packages).keys() == {first.id, second.id}
    call(delete_packages, [first.id])
    assert call(list_packages).keys() == {second.id}
    newest = {each.key: each.value for each in stored_records(raftlog_log)}
    assert [value for key, value in newest.items() if key.startswith(first.id.encode())] == [None] * 4


@pytest.mark.quick_cases("bit flipped")
@pytest.mark.parametrize("change", ["topic deleted", "records deleted", "bit flipped", "swapped", "other"])
def test_a_changed_package_is_unreadable(call, package, raftlog_log, change):
    ref, _ = call(store_package, package), call(store_package, package)
    parts = [each for each in stored_records(raftlog_log) if each.partition == 0]
    values = [each.value for each in parts]
    raftlog_log.delete_topic(TOPIC)
    if change != "topic deleted":
        raftlog_log.create_topic(TOPIC)
        changed = {
            "records deleted": [],
            "bit flipped": [bytes([values[0][0] ^ 1]) + values[0][1:], *values[1:]],
            "swapped": [values[1], values[0], values[2]],
            "other": values[3:],
        }
        with raftlog_log.producer() as producer:
            for part, value in zip(parts, changed[change], strict=False):
                producer.send(TOPIC, value, part.key)
    with pytest.raises(PackageUnreadable):
        call(load_package, ref)
    assert call(list_packages) == {}


@pytest.mark.quick_cases("2-cleanup_policy=compact")
@pytest.mark.parametrize(("partitions", "message"), [(1, "two partitions"), (2, "cleanup_policy=compact")])
def test_a_topic_with_other_settings_is_rejected(call, package, raftlog_log, partitions, message):
    raftlog_log.create_topic(TOPIC, partitions)
    with pytest.raises(ConfigError, match=message):
        call(store_package, package)

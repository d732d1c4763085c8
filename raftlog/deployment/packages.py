"""Stores the packages of deployments in the topic ``raftlog.code``.

A package is encrypted with AES-GCM as one message, under a key that is used for nothing else. Only the
declaration has the key, so a user who may write to the topic can destroy a package, but can neither read nor
replace it.

Partition 0 holds the encrypted *parts*, under the keys ``<id>/0``, ``<id>/1`` and so on. Partition 1 is an
*index*, with the number of parts under each id, so that the packages can be listed without reading them.
"""

from __future__ import annotations

import asyncio
import hashlib
import io
import os
import re
import stat
import struct
import zipfile
from collections.abc import AsyncGenerator, Collection
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from raftlog.api.extension import ignore_missed_tombstones
from raftlog.client.admin.deployment_reader import CODE_TOPIC
from raftlog.deployment.declaration import Package, PackageRef
from raftlog.errors import ConfigError, PackageUnreadable, RequestTimeout, UnknownPartition, UnknownTopic
from raftlog.record.types import Record, TopicPartition
from raftlog.util.commands import shell_command

if TYPE_CHECKING:
    from raftlog.api.aio_log import Log
    from raftlog.client.consumer.aio_consumer import Consumer

TOPIC: Final = CODE_TOPIC
ZIP_BYTES_MAX: Final = 50 << 20
"""The maximum size of a deployment's zip file."""
UNPACKED_BYTES_MAX: Final = 250 << 20
"""The maximum size of a deployment's files before compression."""
RUNTIME_ENV_BYTES_MAX: Final = 256 << 10
"""The maximum size of a deployment's ``runtime_env`` as JSON."""

_PARTS: Final = TopicPartition(TOPIC, 0)
_INDEX: Final = TopicPartition(TOPIC, 1)
_PART_BYTES: Final = 512 << 10
_PARTS_MAX: Final = (ZIP_BYTES_MAX + RUNTIME_ENV_BYTES_MAX) // _PART_BYTES + 1
_READ_TIMEOUT_S: Final = 30.0
_NONCE: Final = bytes(12)
"""A constant nonce is safe, because each key encrypts only one message."""
_HEADER: Final = struct.Struct(">I")
"""The length of the ``runtime_env``, which the zip file follows."""
_TAG_BYTES: Final = 16
_ID: Final = re.compile(rb"[0-9a-f]{32}")


def digest_of(package: Package) -> str:
    """Return a hash that is the same for packages with the same ``runtime_env`` and the same files."""
    files = package.files or b""
    # The compressed bytes depend on the version of zlib, so ``zip_folder`` puts a hash into the comment.
    with suppress(zipfile.BadZipFile), zipfile.ZipFile(io.BytesIO(files)) as archive:
        files = archive.comment or files
    return hashlib.sha256(_encode(package.runtime_env, files)).hexdigest()


def is_safe_path(name: str) -> bool:
    """Return whether a path in a zip file stays below the folder into which the file is unpacked."""
    return "\\" not in name and name[1:2] != ":" and {"", ".", ".."}.isdisjoint(name.split("/"))


def check_package(package: Package) -> None:
    """Raise ConfigError if a package is too large, or holds anything but regular files below its folder."""
    _check_size("runtime_env", len(package.runtime_env), RUNTIME_ENV_BYTES_MAX)
    if package.files is None:
        return

    _check_size("zip file", len(package.files), ZIP_BYTES_MAX)
    try:
        with zipfile.ZipFile(io.BytesIO(package.files)) as archive:
            entries = archive.infolist()
    except zipfile.BadZipFile as error:
        raise ConfigError(f"a deployment's files must be a valid zip file: {error}") from None

    _check_size("folder", sum(entry.file_size for entry in entries), UNPACKED_BYTES_MAX)
    for entry in entries:
        # The upper half of ``external_attr`` is the Unix mode. Its file type is 0 if the zip tool set none.
        is_regular = stat.S_IFMT(entry.external_attr >> 16) in (0, stat.S_IFREG)
        if not (is_regular and is_safe_path(entry.filename)):
            raise ConfigError(
                f"a package may hold only regular files below its folder, got {entry.filename!r}"
            )


def _check_size(what: str, size: int, size_max: int) -> None:
    if size > size_max:
        raise ConfigError(f"a deployment's {what} may have at most {size_max:,} bytes, got {size:,}")


def _encode(runtime_env: bytes, files: bytes) -> bytes:
    return b"".join([_HEADER.pack(len(runtime_env)), runtime_env, files])


def _part_count(package_bytes: int) -> int:
    return -(-(_HEADER.size + package_bytes + _TAG_BYTES) // _PART_BYTES)


def _part_keys(package_id: str, count: int) -> list[bytes]:
    return [f"{package_id}/{number}".encode() for number in range(count)]


async def store_package(log: Log, package: Package) -> PackageRef:
    """Encrypt a package and write it to the topic, which is created if necessary.

    Raises:
        ConfigError: The package is not valid, or the topic was created with other settings.
    """
    check_package(package)
    await _create_topic(log)

    # Generate the key with os.urandom instead of AESGCM.generate_key, because the test simulator can seed
    # os.urandom to make its runs reproducible.
    package_id = os.urandom(16).hex()
    key = os.urandom(32)
    files = package.files or b""
    # The nonce can be constant, because the key encrypts only this message. The id is authenticated too.
    data = AESGCM(key).encrypt(_NONCE, _encode(package.runtime_env, files), package_id.encode())
    size = len(package.runtime_env) + len(files)
    # The ciphertext is split into parts, each of which is one record. A record in the index partition gives
    # the number of parts.
    part_keys = _part_keys(package_id, _part_count(size))

    async with log.producer(compression="none") as producer:
        # The index is written first, so that the parts of an interrupted upload can be found and deleted.
        await producer.send(TOPIC, b"%d" % len(part_keys), package_id.encode(), partition=_INDEX.partition)
        await producer.flush()
        deliveries = [
            await producer.send(
                TOPIC, data[start : start + _PART_BYTES], part_key, partition=_PARTS.partition
            )
            for part_key, start in zip(part_keys, range(0, len(data), _PART_BYTES), strict=True)
        ]
        await producer.flush()
        first = await deliveries[0]

    return PackageRef(id=package_id, key=key, digest=digest_of(package), size=size, offset=first.offset)


async def _create_topic(log: Log) -> None:
    if TOPIC not in await log.topics():
        await log.create_topic(TOPIC, partitions=2, config={"cleanup_policy": "compact"}, exist_ok=True)
    topic = await log.describe_topic(TOPIC)
    if len(topic.partitions) < 2:
        raise ConfigError(
            f"the topic {TOPIC} must have two partitions, but it was created with one",
            hint=f"run {shell_command('raftlog topics delete', TOPIC, cluster=log.name)}, and deploy again",
        )
    if topic.config.get("cleanup_policy") != "compact":
        raise ConfigError(
            f"the topic {TOPIC} must have cleanup_policy=compact, or retention would delete deployed code",
            hint="run "
            + shell_command("raftlog topics alter", TOPIC, config="cleanup_policy=compact", cluster=log.name),
        )


async def load_package(log: Log, ref: PackageRef) -> Package:
    """Read a package from the topic, and decrypt it.

    Raises:
        PackageUnreadable: Its records were deleted or altered.
        ConnectionLost, RequestTimeout: The brokers do not respond.
    """
    # The encrypted package is stored as several records, whose keys follow from its id and size.
    keys = _part_keys(ref.id, _part_count(ref.size))
    missing_keys = set[bytes | None](keys)
    parts = {}
    async with aclosing(_read(log, _PARTS, ref.offset)) as records:
        async for record in records:
            if record.key in missing_keys:
                missing_keys.remove(record.key)
                parts[record.key] = record.value or b""
            if not missing_keys:
                break

    if missing_keys:
        raise PackageUnreadable(f"the stored code is missing from the topic {TOPIC}")
    try:
        plaintext = AESGCM(ref.key).decrypt(_NONCE, b"".join(parts[key] for key in keys), ref.id.encode())
    except InvalidTag:
        raise PackageUnreadable(f"the stored code in the topic {TOPIC} has been altered") from None

    # The plaintext is the length of the ``runtime_env``, the ``runtime_env`` itself, and then the zip file.
    (runtime_env_bytes,) = _HEADER.unpack_from(plaintext)
    end = _HEADER.size + runtime_env_bytes
    package = Package(runtime_env=plaintext[_HEADER.size : end], files=plaintext[end:] or None)
    try:
        check_package(package)
    except ConfigError as error:
        raise PackageUnreadable(error.message) from None
    return package


async def list_packages(log: Log) -> dict[str, int]:
    """Return the id of each stored package, and when it was written, in milliseconds since the epoch."""
    return {package_id: record.timestamp_ms for package_id, record in (await _read_index(log)).items()}


async def delete_packages(log: Log, ids: Collection[str]) -> None:
    """Write tombstones for the records of these packages, so that compaction deletes them."""
    doomed = {key: record for key, record in (await _read_index(log)).items() if key in ids}
    if not doomed:
        return

    async with log.producer() as producer:
        for package_id, record in doomed.items():
            for key in _part_keys(package_id, min(int(record.value), _PARTS_MAX)):
                await producer.send(TOPIC, None, key, partition=_PARTS.partition)
        await producer.flush()  # the index goes last, so that an interrupted deletion is repeated
        for record in doomed.values():
            await producer.send(TOPIC, None, record.key, partition=_INDEX.partition)


async def _read_index(log: Log) -> dict[str, Record]:
    index: dict[str, Record] = {}
    async for record in _read(log, _INDEX, 0):
        if record.key is not None and _ID.fullmatch(record.key):
            if record.value is None:
                index.pop(record.key.decode(), None)
            elif record.value.isdigit() and len(record.value) < 10:
                index[record.key.decode()] = record
    return index


async def _read(log: Log, partition: TopicPartition, offset: int) -> AsyncGenerator[Record]:
    """Yield a partition's records from this offset to its end, or nothing if the partition does not exist."""
    if TOPIC not in await log.topics():
        return

    clock = asyncio.get_running_loop().time
    with suppress(UnknownTopic, UnknownPartition):
        # Another user's open transaction in this topic must not keep a program from being restarted.
        async with log.consumer(
            assign=[partition], isolation="read_uncommitted", auto_offset_reset="earliest"
        ) as consumer:
            # Turn off the warning about missed tombstones when reading one code package, which is the only
            # case with a nonzero offset. The tombstones of other, deleted packages do not matter to such a
            # read.
            if offset:
                ignore_missed_tombstones(consumer)

            end = await _seek_and_find_end(consumer, partition, offset)
            deadline = clock() + _READ_TIMEOUT_S
            while await consumer.position(partition) < end:
                # Poll briefly: transaction markers advance the position, but do not make poll() return.
                for record in await consumer.poll(0.1):
                    deadline = clock() + _READ_TIMEOUT_S
                    yield record
                if clock() > deadline:
                    raise RequestTimeout(
                        f"no record of {TOPIC} has arrived within {_READ_TIMEOUT_S:g} s", indeterminate=False
                    )


async def _seek_and_find_end(consumer: Consumer[bytes], partition: TopicPartition, offset: int) -> int:
    """Seek as close to ``offset`` as the partition's records allow, and return the end offset."""
    await consumer.seek_to_end(partition)
    end = await consumer.position(partition)
    await consumer.seek_to_beginning(partition)
    if offset > await consumer.position(partition):
        await consumer.seek(partition, min(offset, end))
    return end

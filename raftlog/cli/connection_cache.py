"""Caches the connection details of a cluster, so that later commands can connect without Ray.

Importing and querying Ray takes most of a second. The cache has one file per cluster in the user's state
folder, and an entry is valid for a day. An entry is only a hint: the caller checks that the cluster still
responds at the cached addresses, and otherwise falls back to Ray. An entry is used only while RAY_ADDRESS and
the Ray processes on this machine are the same as when it was written, because Ray might otherwise lead to
another cluster.

The file contains the cluster's secret, which the user obtained from Ray. The file is therefore readable only
by that user, and the secret is encrypted with the user's Ray token, if there is one. A user whose token was
removed or replaced cannot use the file either.
"""

import contextlib
import hashlib
import hmac
import logging
import os
import secrets
import socket
import stat
import tempfile
import time
from pathlib import Path
from typing import Final

import msgspec

from raftlog.client.cluster.connections import Bootstrap
from raftlog.config.environment import Environment, default_state_dir
from raftlog.util.raylets import raylets

logger = logging.getLogger("raftlog.cli")

MAX_AGE_S: Final = 24 * 3600.0
_FOLDER_MODE: Final = 0o700
_GROUP_AND_OTHER_BITS: Final = stat.S_IRWXG | stat.S_IRWXO
_NONCE_BYTES: Final = 16


class _CacheEntry(msgspec.Struct, frozen=True):
    ray: str
    """Identifies the Ray cluster in which the raftlog cluster was found. The entry is ignored if commands now
    use another Ray cluster. See :func:`_current_ray_identity`.
    """
    name: str
    cluster_id: str
    addresses: tuple[tuple[str, int], ...]
    uses_tls: bool
    nonce: bytes
    sealed: bytes
    """The cluster's secret, encrypted by :func:`_seal`."""
    check: bytes
    """An HMAC of the secret, which reveals whether the user's Ray token has changed."""


def remember(bootstrap: Bootstrap) -> None:
    """Cache the connection details of a cluster that was just found through Ray.

    Write errors are ignored, because the next command can query Ray again.
    """
    # The entry is valid only for this Ray cluster. Without an identity, that could not be checked later.
    ray_identity = _current_ray_identity()
    if ray_identity is None:
        return

    # The secret is encrypted ("sealed") with the user's Ray token. ``check`` is an HMAC, which reveals later
    # whether that token has changed.
    nonce = secrets.token_bytes(_NONCE_BYTES)
    entry = _CacheEntry(
        ray=ray_identity,
        name=bootstrap.name,
        cluster_id=bootstrap.cluster_id,
        addresses=bootstrap.addresses,
        uses_tls=bootstrap.uses_tls,
        nonce=nonce,
        sealed=_seal(bootstrap.secret, nonce),
        check=_check(bootstrap.secret, nonce),
    )

    file = _cache_file_path(bootstrap.name)
    try:
        file.parent.mkdir(mode=_FOLDER_MODE, parents=True, exist_ok=True)
        _delete_expired_files(file.parent)
        # The temporary file is created with mode 0600.
        with tempfile.NamedTemporaryFile(dir=file.parent, prefix=".", delete=False) as temporary:
            temporary.write(msgspec.json.encode(entry))
        Path(temporary.name).replace(file)
    except OSError as error:
        logger.debug("cannot cache the connection details of cluster %r: %s", bootstrap.name, error)


def recall(name: str) -> Bootstrap | None:
    """Return a cluster's cached connection details.

    Return None if nothing is cached, or if the details were cached for a different Ray cluster than the
    current one.
    """
    try:
        entry = msgspec.json.decode(_read_private_file(_cache_file_path(name)), type=_CacheEntry)
    except (OSError, msgspec.DecodeError) as error:
        logger.debug("no usable cached connection details for cluster %r: %s", name, error)
        return None

    secret = _seal(entry.sealed, entry.nonce)
    if entry.ray != _current_ray_identity():
        return None
    has_same_token = hmac.compare_digest(_check(secret, entry.nonce), entry.check)
    if not has_same_token:
        return None

    return Bootstrap(
        entry.name, entry.cluster_id, secret, entry.addresses, transport="streams", uses_tls=entry.uses_tls
    )


def forget(name: str) -> None:
    """Remove the cached connection details of a cluster. Call this when the cluster no longer runs at the
    cached addresses.
    """
    with contextlib.suppress(OSError):
        _cache_file_path(name).unlink()


def _cache_file_path(name: str) -> Path:
    """Return the path of a cluster's cache file.

    The path depends on RAY_ADDRESS and on the host name, because home directories may be shared between
    machines.
    """
    cache_key = "\n".join((socket.gethostname(), os.environ.get("RAY_ADDRESS", ""), name))
    folder = (Environment.read().state_dir or default_state_dir()) / "reached"
    # The name may contain bytes that are not valid UTF-8.
    digest = hashlib.sha256(cache_key.encode(errors="surrogatepass"))
    return folder / f"{digest.hexdigest()[:16]}.json"


def _read_private_file(file: Path) -> bytes:
    """Read a cache file, provided that only the current user has access to it.

    Raises:
        OSError: The file is missing, too old, or accessible to other users.
    """
    with open(os.open(file, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC), "rb") as opened:
        status = os.fstat(opened.fileno())
        if status.st_uid != os.geteuid() or status.st_mode & _GROUP_AND_OTHER_BITS:
            raise PermissionError(
                f"the connection cache {file} is not private: other users have access to it"
            )
        if not 0 <= time.time() - status.st_mtime < MAX_AGE_S:
            raise FileNotFoundError(f"the connection cache {file} is too old to be used")
        return opened.read()


def _delete_expired_files(folder: Path) -> None:
    for file in folder.iterdir():
        with contextlib.suppress(FileNotFoundError):  # Another command may have just removed the file.
            if time.time() - file.stat().st_mtime >= MAX_AGE_S:
                file.unlink()


def _seal(data: bytes, nonce: bytes) -> bytes:
    """Encrypt or decrypt ``data`` by XOR with a one-time pad derived from the user's Ray token and
    ``nonce``.
    """
    key = hmac.digest(_ray_token(), b"raftlog pad" + nonce, hashlib.sha256)
    pad = hashlib.shake_256(key).digest(len(data))
    return bytes(one ^ other for one, other in zip(data, pad, strict=True))


def _check(secret: bytes, nonce: bytes) -> bytes:
    """Return an HMAC of the secret, keyed with the user's Ray token."""
    return hmac.digest(_ray_token(), b"raftlog check" + nonce + secret, hashlib.sha256)


def _ray_token() -> bytes:
    """Return the current user's Ray authentication token, or empty bytes if there is none."""
    given = os.environ.get("RAY_AUTH_TOKEN")
    if given:
        return given.strip().encode()
    try:
        return Path(os.environ.get("RAY_AUTH_TOKEN_PATH") or "~/.ray/auth_token").expanduser().read_bytes()
    except OSError:
        return b""


def _current_ray_identity() -> str | None:
    """Return a string that identifies the Ray cluster that a command would connect to, or None if there is
    none.

    If RAY_ADDRESS holds an address, that is the result. Otherwise Ray considers its processes on this
    machine, and the file in which the last ``ray start`` recorded its address. The file is left out of the
    result if it names the only cluster that those processes belong to, so the result does not change when the
    temporary directory is cleaned.
    """
    named = os.environ.get("RAY_ADDRESS")
    if named and named != "auto":
        return named

    running = raylets()
    parts = [f"{raylet.pid}--gcs-address={raylet.head}" for raylet in running]
    folder = os.environ.get("RAY_TMPDIR") or os.environ.get("TMPDIR") or "/tmp"
    with contextlib.suppress(OSError):
        recorded = (Path(folder) / "ray" / "ray_current_cluster").read_text(errors="replace").strip()
        if {raylet.head for raylet in running} != {recorded}:
            parts.append(recorded)
    return " ".join(sorted(parts)) or None

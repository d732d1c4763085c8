"""Remembers how a command has reached a cluster. Importing Ray and asking it takes most of a second, and the
next command does without.

A file per cluster, for a day, in the state folder of the user who runs the commands. It is a hint: whoever
uses it checks that the cluster still answers there, and otherwise asks Ray as before. It counts only as long
as Ray would lead to the same cluster, that is, with the same RAY_ADDRESS and the same Ray on this machine.

The cluster's secret is in the file, as Ray has given it to the user. So the file is readable for that user
alone, and it is sealed with the user's token for Ray, if there is one: who has lost the token, or got another
one, cannot use the file either.
"""

from __future__ import annotations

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
from raftlog.environment import Environment, default_state_dir
from raftlog.raylets import raylets

logger = logging.getLogger("raftlog.cli")

KEPT_S: Final = 24 * 3600.0
_FOLDER_MODE: Final = 0o700
_OTHERS: Final = stat.S_IRWXG | stat.S_IRWXO
_NONCE_BYTES: Final = 16


class _Known(msgspec.Struct, frozen=True):
    ray: str
    """Where it was found; see :func:`_present_ray`."""
    name: str
    cluster_id: str
    addresses: tuple[tuple[str, int], ...]
    uses_tls: bool
    nonce: bytes
    sealed: bytes
    """The cluster's secret; see :func:`_seal`."""
    check: bytes
    """Shows whether the token for Ray is still the same."""


def remember(bootstrap: Bootstrap) -> None:
    """Write down how a cluster was reached that Ray has just found. If that fails, the next command asks Ray
    again."""
    ray = _present_ray()
    if ray is None:
        return
    nonce = secrets.token_bytes(_NONCE_BYTES)
    known = _Known(
        ray,
        bootstrap.name,
        bootstrap.cluster_id,
        bootstrap.addresses,
        bootstrap.uses_tls,
        nonce,
        _seal(bootstrap.secret, nonce),
        _check(bootstrap.secret, nonce),
    )
    file = _file_of(bootstrap.name)
    try:
        file.parent.mkdir(mode=_FOLDER_MODE, parents=True, exist_ok=True)
        _drop_old(file.parent)
        with tempfile.NamedTemporaryFile(dir=file.parent, prefix=".", delete=False) as new:  # of mode 0600
            new.write(msgspec.json.encode(known))
        Path(new.name).replace(file)
    except OSError as error:
        logger.debug("how cluster %r was reached cannot be remembered: %s", bootstrap.name, error)


def recall(name: str) -> Bootstrap | None:
    """How a cluster was reached the last time. None: that is not known, or Ray may lead to another one
    now."""
    try:
        known = msgspec.json.decode(_read_own(_file_of(name)), type=_Known)
    except (OSError, msgspec.DecodeError) as error:
        logger.debug("how cluster %r was reached is not known: %s", name, error)
        return None
    secret = _seal(known.sealed, known.nonce)
    if known.ray != _present_ray() or not hmac.compare_digest(_check(secret, known.nonce), known.check):
        return None
    return Bootstrap(
        known.name, known.cluster_id, secret, known.addresses, transport="streams", uses_tls=known.uses_tls
    )


def forget(name: str) -> None:
    """Forget how a cluster was reached: it is gone from there."""
    with contextlib.suppress(OSError):
        _file_of(name).unlink()


def _file_of(name: str) -> Path:
    """One for each machine, for homes may be shared, and for each RAY_ADDRESS."""
    asked = "\n".join((socket.gethostname(), os.environ.get("RAY_ADDRESS", ""), name))
    folder = (Environment.read().state_dir or default_state_dir()) / "reached"
    digest = hashlib.sha256(asked.encode(errors="surrogatepass"))  # a name may be any bytes
    return folder / f"{digest.hexdigest()[:16]}.json"


def _read_own(file: Path) -> bytes:
    """Read a file that nobody else can have written or read.

    Raises:
        OSError: it is not there, too old, or others have access to it.
    """
    with open(os.open(file, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC), "rb") as opened:
        found = os.fstat(opened.fileno())
        if found.st_uid != os.geteuid() or found.st_mode & _OTHERS:
            raise PermissionError(f"others have access to {file}")
        if not 0 <= time.time() - found.st_mtime < KEPT_S:
            raise FileNotFoundError(f"{file} is too old")
        return opened.read()


def _drop_old(folder: Path) -> None:
    for file in folder.iterdir():
        with contextlib.suppress(FileNotFoundError):  # another command has just done so
            if time.time() - file.stat().st_mtime >= KEPT_S:
                file.unlink()


def _seal(data: bytes, nonce: bytes) -> bytes:
    """Hide the secret behind the user's token for Ray, with a pad that is used once. The same again shows
    it."""
    key = hmac.digest(_ray_token(), b"raftlog pad" + nonce, hashlib.sha256)
    pad = hashlib.shake_256(key).digest(len(data))
    return bytes(one ^ other for one, other in zip(data, pad, strict=True))


def _check(secret: bytes, nonce: bytes) -> bytes:
    """Make a checksum that is another one for each token and each secret."""
    return hmac.digest(_ray_token(), b"raftlog check" + nonce + secret, hashlib.sha256)


def _ray_token() -> bytes:
    """The token with which this user's programs reach Ray; empty: they need none."""
    given = os.environ.get("RAY_AUTH_TOKEN")
    if given:
        return given.strip().encode()
    try:
        return Path(os.environ.get("RAY_AUTH_TOKEN_PATH") or "~/.ray/auth_token").expanduser().read_bytes()
    except OSError:
        return b""


def _present_ray() -> str | None:
    """What decides which Ray a command finds. None: there is none.

    That is RAY_ADDRESS. Without it, Ray looks for its processes on this machine, and into the file in which
    the last ``ray start`` has left its address. That file adds nothing if it names the only cluster of these
    processes, so it may as well be cleaned away with /tmp.
    """
    named = os.environ.get("RAY_ADDRESS")
    if named and named != "auto":
        return named
    running = raylets()
    found = [f"{each.pid}--gcs-address={each.head}" for each in running]
    folder = os.environ.get("RAY_TMPDIR") or os.environ.get("TMPDIR") or "/tmp"
    with contextlib.suppress(OSError):
        recorded = (Path(folder) / "ray" / "ray_current_cluster").read_text(errors="replace").strip()
        if {each.head for each in running} != {recorded}:
            found.append(recorded)
    return " ".join(sorted(found)) or None

"""Downloads Debian's base system, two releases of Python, and the wheels for the test hosts.

Only this module uses the network. Deleting the cache folder while the hosts are off is always safe.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import sys
from pathlib import Path

from tests.kubernetes.rig.cache import RigError, creating, run

ROOT = Path(__file__).resolve().parents[2]
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "raftlog", "machines")
WHEELS = CACHE / "wheels"
_PYTHON_MINOR = (ROOT / ".python-version").read_text().strip()
_PYTHON_PATCH = f"{_PYTHON_MINOR}.6"
PYTHON_PREFIX = "/opt/python"
"""Where the hosts have their Python. It comes from conda-forge, because Debian's own is too old."""
NEWER_PYTHON = CACHE / f"python-after-{_PYTHON_PATCH}"
"""A later patch release of the hosts' Python, for the test that updates Python."""
_FOR_LAST_RELEASE = "crc32c"
"""The package that the last release requires and the working tree does not."""

_PACKAGES = "systemd,systemd-sysv,dbus,libpam-systemd,openssh-server,rsync,sudo,procps,git,netbase,zsh,cron"
DEBIAN = CACHE / f"debian-{hashlib.sha256((_PACKAGES + _PYTHON_PATCH).encode()).hexdigest()[:8]}"
DEBIAN_PACKAGE_OF = {"debootstrap": "debootstrap", "systemd-nspawn": "systemd-container", "ip": "iproute2"}


def prepare() -> None:
    """Check that this machine can run the hosts, and download whatever the cache lacks."""
    if sys.platform != "linux" or os.geteuid() != 0:
        raise RigError("The test hosts need Linux and root, because they consist of namespaces and mounts.")
    if missing := [package for program, package in DEBIAN_PACKAGE_OF.items() if not shutil.which(program)]:
        raise RigError(
            "The test hosts need programs that are not installed. On Debian 12, run:\n"
            f"    apt-get install --no-install-recommends {' '.join(missing)}"
        )
    if not shutil.which("micromamba"):
        raise RigError("The test hosts need a Python from conda-forge, but `micromamba` is not in PATH.")
    CACHE.mkdir(parents=True, exist_ok=True)
    if not DEBIAN.exists():
        with creating(DEBIAN, "Debian's base system, for the test hosts") as draft:
            run("debootstrap", "--variant=minbase", f"--include={_PACKAGES}", "bookworm", draft)
            _install_python(draft / PYTHON_PREFIX.lstrip("/"), f"python={_PYTHON_PATCH}")
            (draft / "usr/local/bin/python3").symlink_to(f"{PYTHON_PREFIX}/bin/python3")
    if not NEWER_PYTHON.exists():
        with creating(NEWER_PYTHON, "a newer Python, for the test hosts") as draft:
            _install_python(draft, f"python>{_PYTHON_PATCH},{_PYTHON_MINOR}.*")
    constraints = ROOT / "constraints.txt"
    stamp = WHEELS / hashlib.sha256(constraints.read_bytes() + _FOR_LAST_RELEASE.encode()).hexdigest()
    if not stamp.exists():
        shutil.rmtree(WHEELS, ignore_errors=True)
        with creating(WHEELS, "the wheels, for the test hosts") as draft:
            download = [sys.executable, "-m", "pip", "download", "--dest", draft]
            download += [f"--python-version={_PYTHON_MINOR}", "--only-binary=:all:"]
            project = f"{ROOT}[data,kafka,archive,deployments]"
            run(*download, "-c", constraints, project, _FOR_LAST_RELEASE, "boto3", "hatchling", "setuptools")
            (draft / stamp.name).touch()


def _install_python(folder: Path, requirement: str) -> None:
    """Install a Python in ``folder``, which the hosts are going to see as ``PYTHON_PREFIX``."""
    create = ["micromamba", "create", "--yes", "--quiet", "--prefix", folder, "-c", "conda-forge"]
    # Without python-gil, micromamba may choose a free-threaded build, for which Ray has no wheel.
    run(*create, "--relocate-prefix", PYTHON_PREFIX, requirement, "python-gil")

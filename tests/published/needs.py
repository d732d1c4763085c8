"""Lists the programs that are required to simulate separate hosts, and the Debian packages that provide
them.
"""

import os
import shutil
import sys
from collections.abc import Mapping
from typing import Final

COMMANDS: Final = {
    "ip": "iproute2",
    "nft": "nftables",
    "unshare": "util-linux",
    "nsenter": "util-linux",
    "mount": "mount",
    "losetup": "mount",
    "mkfs.ext4": "e2fsprogs",
}
"""The Debian package of each required command."""


def missing(more: Mapping[str, str] | None = None) -> str:
    """Return a one-line description of what this machine lacks, or "" if it has everything.

    Args:
        more: Further commands that the chosen cases need, with their packages.
    """
    if sys.platform != "linux":
        return "Linux is needed: each broker gets a host of its own by its namespaces"
    if os.geteuid() != 0:
        return "root is needed: it makes network namespaces and mounts disks"
    search = os.environ.get("PATH", "") + ":/usr/sbin:/sbin"
    lacking = {
        name: package
        for name, package in {**COMMANDS, **(more or {})}.items()
        if shutil.which(name, path=search) is None
    }
    if not lacking:
        return ""
    packages = " ".join(sorted(set(lacking.values())))
    return f"missing: {', '.join(lacking)}. On Debian: apt-get install {packages}"

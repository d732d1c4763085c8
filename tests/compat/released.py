"""Data directories that an earlier release has written, as archives in ``released/``.

``make_released.py`` created all of them with commit 176b72e. ``unpack`` returns the folder to pass to
``LocalCluster(manifest["brokers"], data_dir=folder)``, and the manifest that was written with it.

stopped
    Three brokers, stopped cleanly. A topic for each compression (none, lz4, zstd) with keys, headers,
    tombstones and times; topics that were given partitions, recreated, written with ``flush="interval"``, and
    shortened by retention; groups; transactions that were committed, aborted and left open.

running
    The same and a topic ``stream``, copied in one moment while it was written to: what a killed process
    leaves.

malformed
    One broker with a topic ``broken`` of two partitions, the first without compression, the second with lz4.
    Each has three batches, and the second holds one record *more* than its header says, as an interrupt
    during ``send`` made them in that release: "before 0" to "before 2" at offsets 0 to 2; the malformed batch
    at 3 and 4, in which are "good 0 ", "good 1 " and "interrupted ", four times each; "after 0" to "after 2"
    at 5 to 7. A topic ``whole`` has ten records.

Never regenerate the archives of a published release: later releases must open exactly the same data.
"""

import asyncio
import json
import secrets
import subprocess
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from raftlog.storage.identity import load_identity, store_identity
from raftlog.storage.real_disk import RealDisk

ARCHIVES = Path(__file__).parent / "released"


def unpack(name: str, folder: Path) -> dict[str, Any]:
    """Extract an archive into ``folder``, keeping its files sparse, and return its manifest.

    The copy gets a new secret and loses its stored addresses. Otherwise the brokers of two copies that run at
    the same time would connect to each other as one cluster.
    """
    folder.mkdir(parents=True, exist_ok=True)
    archive = ARCHIVES / f"{name}.tar.xz"
    subprocess.run(["tar", "--sparse", "-xJf", archive, "-C", folder, "--no-same-owner"], check=True)
    asyncio.run(_set_apart(sorted(folder.glob("broker-*"))))
    manifest: dict[str, Any] = json.loads((folder / "manifest.json").read_text())
    return manifest


async def _set_apart(brokers: list[Path]) -> None:
    secret = secrets.token_bytes(32)
    for broker in brokers:
        disk = RealDisk(broker)
        identity = await load_identity(disk)
        await store_identity(disk, replace(identity, secret=secret, addresses={}))
        await disk.close()

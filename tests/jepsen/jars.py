"""Finds the programs and published jars that Jepsen needs."""

import hashlib
import shutil
import subprocess
import tempfile
import zipfile
from pathlib import Path
from typing import Final

from platformdirs import user_cache_path

POM: Final = Path(__file__).with_name("pom.xml")
PROGRAMS: Final = {"java": "default-jre-headless", "git": "git", "mvn": "maven"}
"""The Debian package of each required program. Jepsen runs git to find the version of the system
under test.
"""
PARTS: Final = {
    "Clojure": "clojure/main.class",
    "Jepsen": "jepsen/tests/kafka.clj",
    "Jepsen's client": "jepsen/redpanda/workload/queue.clj",
    "Kafka's client": "org/apache/kafka/clients/producer/KafkaProducer.class",
}
"""The components that the jars must contain, each with a file that identifies it."""
FETCH_WITHIN_S: Final = 900


class Missing(Exception):
    """Jepsen cannot run on this machine. The message says why, and what to do."""


def find(given: Path | None) -> Path:
    """Return the folder with the jars. Unless a folder is given, Maven downloads them on first use.

    Raises:
        Missing: A required program or jar is not available.
    """
    folder = given or cache()
    must_fetch = given is None and not folder.exists()
    needed = [name for name in PROGRAMS if must_fetch or name != "mvn"]
    if lacking := [name for name in needed if shutil.which(name) is None]:
        packages = " ".join(PROGRAMS[name] for name in lacking)
        raise Missing(f"missing: {', '.join(lacking)}. On Debian: apt-get install {packages}")
    if must_fetch:
        _fetch(folder)
    _examine(folder)
    return folder.absolute()


def cache() -> Path:
    """Return the cache folder for the jars. Each version of pom.xml has its own."""
    return user_cache_path("raftlog-jepsen") / hashlib.sha256(POM.read_bytes()).hexdigest()[:12]


def _fetch(folder: Path) -> None:
    """Download the jars with Maven. The folder is created atomically, so a failure leaves nothing behind."""
    print(f"Maven fetches Jepsen into {folder}", flush=True)
    folder.parent.mkdir(parents=True, exist_ok=True)
    instead = "Without a way to Clojars, copy that folder from another machine and name it with --jars."
    with tempfile.TemporaryDirectory(dir=folder.parent) as scratch:
        pom = shutil.copy(POM, scratch)  # Use a copy, because Maven may write next to it.
        command = ["mvn", "-B", "-q", "-f", pom, "dependency:copy-dependencies", "-DoutputDirectory=jars"]
        try:
            done = subprocess.run(command, capture_output=True, text=True, timeout=FETCH_WITHIN_S)
        except subprocess.TimeoutExpired:
            raise Missing(f"Maven has not fetched Jepsen in {FETCH_WITHIN_S} s. {instead}") from None
        if done.returncode:
            reason = (done.stdout + done.stderr).strip().partition("\n")[0]
            raise Missing(f"Maven cannot fetch Jepsen: {reason}\n{instead}")
        try:
            Path(scratch, "jars").rename(folder)
        except OSError:
            if not folder.exists():  # If it exists, a concurrent run has created it.
                raise


def _examine(folder: Path) -> None:
    files: set[str] = set()
    for jar in folder.glob("*.jar"):
        try:
            with zipfile.ZipFile(jar) as opened:
                files.update(opened.namelist())
        except (OSError, zipfile.BadZipFile) as error:
            raise Missing(f"{jar} cannot be read: {error}") from None
    if lacking := [part for part, file in PARTS.items() if file not in files]:
        raise Missing(f"no jar in {folder} has {', '.join(lacking)}. {POM} names what is needed")

"""Runs the Java jobs in this folder on Apache Flink. Maven fetches the jars of ``flink.pom.xml`` once."""

from __future__ import annotations

import json
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from platformdirs import user_cache_path

from contenders.base import Unavailable

VERSION: Final = "2.3.0"
POM: Final = Path(__file__).parents[1] / "flink.pom.xml"
JOBS: Final = [Path(__file__).with_name(f"{name}.java") for name in ("WindowJob", "ClickJob", "JoinJob")]
JAVA_OPTIONS: Final = ("-Xms1g", "-Xmx1g", "-Dorg.slf4j.simpleLogger.defaultLogLevel=error")


def jars() -> Path:
    """Return the folder with Flink's jars, or raise Unavailable if Java or Maven is missing."""
    if missing := [name for name in ("java", "javac", "mvn") if shutil.which(name) is None]:
        raise Unavailable(f"Flink needs a JDK and Maven, but the PATH has no {' and no '.join(missing)}")
    folder = user_cache_path("raftlog-bench") / f"flink-{VERSION}"
    if not folder.exists():
        incomplete = folder.with_name(f"{folder.name}-incomplete")
        goals = "validate", "dependency:copy-dependencies"
        options = [f"-Dflink={VERSION}", f"-DoutputDirectory={incomplete}"]
        subprocess.run(["mvn", "-B", "-q", "-f", POM, *goals, *options], check=True)
        incomplete.rename(folder)
    return folder


@contextmanager
def job(
    name: str, servers: str, records: int, checkpoint_s: float
) -> Iterator[Callable[..., dict[str, float]]]:
    """Start a JVM, and yield a function that runs the job from a source to a sink, and returns its rates."""
    with tempfile.TemporaryDirectory() as folder:
        class_path = f"{jars()}/*:{folder}"
        subprocess.run(["javac", "-cp", class_path, "-d", folder, *JOBS], check=True)
        command = ["java", *JAVA_OPTIONS, f"-Djava.io.tmpdir={folder}", "-cp", class_path, name]
        command += [servers, str(records), str(round(checkpoint_s * 1000))]
        pipe = subprocess.PIPE
        with subprocess.Popen(command, cwd=folder, stdin=pipe, stdout=pipe, text=True) as process:

            def run(*words: str) -> dict[str, float]:
                assert process.stdout is not None, "the output is a pipe"
                print(*words, file=process.stdin, flush=True)
                if not (line := process.stdout.readline()):
                    raise RuntimeError(f"Flink exited with status {process.wait()}")
                rates: dict[str, float] = json.loads(line)
                return rates

            try:
                yield run
            finally:
                process.kill()

"""raftlog works without Linux-only system calls. This is the closest that these tests come to macOS."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

PROGRAMS = Path(__file__).parent / "programs"
ROOT = Path(__file__).parents[2]
LIFE = """
import os, resource, sys
from pathlib import Path
from for_0_1_0 import main, values
from raftlog.storage.removal import STEP_BYTES, FileRemover
from raftlog.telemetry.process_memory import resident_bytes
from raftlog.testing import LocalCluster

assert not hasattr(os, "fdatasync")
data = Path(sys.argv[1])
cluster = LocalCluster(3, data_dir=data, kafka=True, tls=True).start()
assert resource.getrlimit(resource.RLIMIT_NOFILE)[0] > 256
assert 10 << 20 < resident_bytes() < 10 << 30
log, large = cluster.log, os.urandom(1 << 20)
if sys.argv[2] == "first":
    main(log)
    log.create_topic("large", config={"segment_bytes": 2 << 20})
    log.create_topic("loose", config={"flush": "interval"})
    dots = Path(os.environ["WITHOUT_LINUX"])
    with log.producer() as producer:
        for _ in range(6):
            producer.send("loose", large).result()
            before = dots.stat().st_size
            producer.send("large", large).result()
            assert dots.stat().st_size > before, "acknowledged without a full sync"
    os._exit(0)  # as if it were killed
assert values(log, "shouts") == [b"KEPT"]
assert len(values(log, "large")) == 6
log.delete_topic("large")
cluster.stop()
(data / "large").write_bytes(bytes(2 * STEP_BYTES))
remover = FileRemover()
remover.remove(data / "large")
remover.close()
"""

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="it is taken from Linux")]


def run(folder: Path, *command: str, **environment: str) -> str:
    path = os.pathsep.join(map(str, (PROGRAMS / "without_linux", PROGRAMS, ROOT)))
    environment |= {"PYTHONPATH": path, "WITHOUT_LINUX": str(folder / "full-syncs")}
    others = {name: value for name, value in os.environ.items() if name != "RAY_ADDRESS"}
    done = subprocess.run(
        [sys.executable, *command], env=others | environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr, done.stderr
    return done.stdout


def test_local_cluster_works_and_recovers_after_a_kill(tmp_path: Path) -> None:
    for life in ("first", "second"):
        run(tmp_path, "-c", LIFE, str(tmp_path / "data"), life)


@pytest.mark.ray
def test_a_broker_runs_on_ray_without_linux(tmp_path: Path) -> None:
    from ray_nodes import LOOPBACK, PATIENT, SECRET, keep_to_itself

    program = """
import ray, raftlog, sys
from for_0_1_0 import main
ray.init("local", include_dashboard=False)
main(raftlog.start(brokers=1, data_dir=sys.argv[1], tls="auto", archive=sys.argv[2]))
raftlog.shutdown()
"""
    with tempfile.TemporaryDirectory(prefix="ray-", ignore_cleanup_errors=True) as short:
        environment = keep_to_itself(tmp_path / "home") | PATIENT | SECRET | LOOPBACK | {"RAY_TMPDIR": short}
        said = run(
            tmp_path, "-c", program, str(tmp_path / "data"), (tmp_path / "archive").as_uri(), **environment
        )
    assert "all as in 0.1.0" in said
    assert (tmp_path / "full-syncs").stat().st_size > 10

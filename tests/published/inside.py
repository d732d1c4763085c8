"""Runs one case in its own Linux namespaces: ``python -m tests.published.inside NAME SEED ROUNDS FOLDER``.

:mod:`tests.published.runner` starts this module as the first process of the namespaces. When it exits for any
reason, the kernel kills everything that it started, and removes its networks, mounts and disks. It exits when
its stdin is closed.
"""

import json
import shutil
import sys
import time
import traceback
from dataclasses import asdict
from pathlib import Path

from tests.published.cases import load_cases
from tests.published.cluster import Cluster
from tests.published.namespaces import INTERRUPTED, end_with_stdin, leave_orphans_here, prepare


def main(name: str, seed: str, rounds: str, folder: str) -> int:
    end_with_stdin()
    case = load_cases()[name]
    try:
        prepare()
        play(Cluster(case, Path(folder), int(seed), int(rounds) or case.rounds))
    except KeyboardInterrupt:
        shutil.rmtree(folder, ignore_errors=True)
        return INTERRUPTED
    return 0


def play(cluster: Cluster) -> None:
    """Run the case, and write its result and notes to the run's folder."""
    begin = time.monotonic()
    trouble = ""
    try:
        cluster.begin()
        assert cluster.case.play is not None
        cluster.case.play(cluster)
    except Exception:  # noqa: BLE001  # shown, and the case has failed
        trouble = traceback.format_exc()
        cluster.say(trouble)
    finally:
        cluster.close()
    result = {
        "findings": asdict(cluster.findings),
        "failures": cluster.failures,
        "remarks": cluster.remarks,
        "trouble": trouble,
        "restarts": cluster.restarts,
        "minutes": (time.monotonic() - begin) / 60,
    }
    (cluster.folder / "notes.txt").write_text("\n".join(cluster.notes))
    (cluster.folder / "result.json").write_text(json.dumps(result, indent=2))


if __name__ == "__main__":
    leave_orphans_here()
    sys.exit(main(*sys.argv[1:]))

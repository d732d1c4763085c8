"""Starts and stops the rig's machines, and runs commands among them.

A *machine* is a set of network, process, mount, host name and IPC namespaces. The control plane's machine
contains those of the nodes, so killing its first process ends everything. No interface leads out of the rig.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import threading
import time
from collections.abc import Callable
from pathlib import Path

from tests.kubernetes.rig import cache, images
from tests.kubernetes.rig.cache import CACHE, RigError

STATE = CACHE / "state"
"""The logs, certificates, volumes and nodes' disks of the rig. The next start deletes this folder."""
NODES = ("node1", "node2", "node3", "node4")
STEADY_NODE = NODES[-1]
"""The node that tests never drain or turn off. It runs the producers, and routes the operator's requests."""
PATIENCE_S = 600.0

_STORE = CACHE / "containerd"
"""The unpacked images, which all nodes share through hard links."""
_PID_FILE = STATE / "pid"
_PATH = f"{cache.OPERATOR.parent}:{cache.CONDA / 'bin'}:{os.environ['PATH']}"
_ENVIRONMENT = (
    f"PATH={_PATH}",
    f"KUBECONFIG={STATE / 'kubeconfig'}",
    f"KUBECACHEDIR={STATE / 'kubectl'}",
    *(f"HELM_{kind}_HOME={STATE / 'helm'}" for kind in ("CACHE", "CONFIG", "DATA")),
)


def until[T](what: str, condition: Callable[[], T], *, every_s: float = 2.0) -> T:
    """Wait until ``condition`` returns a true value, and return that value.

    This function polls less often than ``waiting.until``, because most conditions here start a process.
    """
    deadline = time.monotonic() + PATIENCE_S
    while not (result := condition()):
        assert time.monotonic() < deadline, f"not within {PATIENCE_S:.0f} s: {what}"
        threading.Event().wait(every_s)
    return result


def is_up() -> bool:
    return _first_process() is not None


def start() -> None:
    """Start a new control plane and new nodes, which have all images that have been built."""
    if is_up():
        raise RigError("The rig is already up.")
    shutil.rmtree(STATE, ignore_errors=True)
    (STATE / "log").mkdir(parents=True)
    shutil.copytree(cache.FILES, STATE / "files")
    _unpack_images()
    for node in NODES:
        _create_disk(node)
    namespaces = ["--net", "--pid", "--mount", "--uts", "--ipc", "--fork", "--kill-child", "--mount-proc"]
    script = ["bash", STATE / "files/control-plane.sh", str(len(NODES)), cache.CRDS]
    log = STATE / "log/control-plane.log"
    with log.open("w") as output:
        command = ["env", *_ENVIRONMENT, "setsid", "--fork", "sh", "-c", 'echo $$ > pid; exec "$@"', "sh"]
        command += ["unshare", *namespaces, *script]
        subprocess.run(command, cwd=STATE, stdin=subprocess.DEVNULL, stdout=output, stderr=output, check=True)
    until("the rig's first process starts", lambda: is_up() or log.read_text(), every_s=0.1)
    until("the control plane starts", lambda: (STATE / "started").exists() or not is_up(), every_s=0.2)
    if not is_up():
        raise RigError(f"The control plane did not start. Its logs are in {log.parent}.\n{log.read_text()}")


def stop() -> None:
    """End all processes of the rig. Its mounts and network interfaces disappear with them."""
    if (pid := _first_process()) is not None:
        os.kill(pid, signal.SIGKILL)
        until("the rig's processes end", lambda: not Path(f"/proc/{pid}/ns/net").exists(), every_s=0.1)


def command_inside(*command: object) -> list[str]:
    """Return a command line that runs ``command`` on the control plane's machine, with kubectl and Helm."""
    if (pid := _first_process()) is None:
        raise RigError("The rig is not up. Start it with `python -m tests.kubernetes up`.")
    enter = ["nsenter", "--target", pid, "--net", "--pid", "--mount", "--uts", "--ipc"]
    # Entering a mount namespace resets the working directory.
    return [str(word) for word in (*enter, "env", f"--chdir={Path.cwd()}", *_ENVIRONMENT, *command)]


def run(*command: object, **options) -> str:
    """Run a command on the control plane's machine, and return its output."""
    return cache.run(*command, wrapper=command_inside(), **options)


def load_images() -> None:
    """Give the running nodes the images that were built since they started. Running pods keep their image."""
    for node in filter(has_power, NODES):
        pid = (STATE / node / "pid").read_text().strip()
        images.import_into(command_inside("nsenter", "--target", pid, "--mount", "ctr"))


def has_power(node: str) -> bool:
    return (STATE / node / "pid").exists()


def set_power(node: str, *, is_on: bool) -> None:
    """Turn a node on, or kill all of its processes without any notice to them or to their peers."""
    switch = "on" if is_on else "off"
    run("env", f"--chdir={STATE}", "bash", "files/power.sh", switch, node.removeprefix("node"))


def _first_process() -> int | None:
    """Return the id of the control plane's process 1, or None if the rig is down."""
    with contextlib.suppress(OSError, IndexError):
        parent = _PID_FILE.read_text().strip()
        # After the rig has ended, another process may have got the same id.
        if os.fsencode(STATE / "files/control-plane.sh") in Path(f"/proc/{parent}/cmdline").read_bytes():
            return int(Path(f"/proc/{parent}/task/{parent}/children").read_text().split()[0])
    return None


def _unpack_images() -> None:
    """Import the images into the shared store, with a containerd that runs only for that purpose."""
    complete = _STORE / "complete"
    if not complete.exists():  # After an interrupted import, images may be listed but not unpacked.
        shutil.rmtree(_STORE, ignore_errors=True)
    complete.unlink(missing_ok=True)
    private = 'mount -t tmpfs tmpfs /run && exec "$@"'
    command = ["unshare", "--net", "--mount", "sh", "-c", private, "sh", "containerd"]
    command += ["--config", cache.FILES / "containerd.toml", "--root", _STORE]
    log = STATE / "log/containerd.log"
    with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output) as containerd:
        try:
            until(
                "containerd starts",
                lambda: "successfully booted" in log.read_text() or containerd.poll() is not None,
                every_s=0.1,
            )
            if containerd.poll() is not None:
                raise RigError(f"containerd did not start:\n{log.read_text()}")
            images.import_into(["nsenter", "--target", containerd.pid, "--mount", "ctr"])
        finally:
            containerd.terminate()
    complete.touch()


def _create_disk(node: str) -> None:
    """Create the folders that a node sees as /var/lib and /var/log."""
    for folder in ("lib", "log"):
        (STATE / node / folder).mkdir(parents=True)
    store = STATE / node / "lib/containerd"
    cache.run("cp", "--archive", "--link", _STORE, store)
    # containerd changes its databases in place, so each node needs copies of its own.
    for database in _STORE.glob("*/*.db"):
        cache.run("cp", "--remove-destination", database, store / database.relative_to(_STORE))

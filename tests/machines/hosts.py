"""Runs test hosts: Debian systems with systemd and sshd, on a network that has no route to the outside.

A host is named by the last number of its address, 192.0.2.N. Its disk survives a power cut, including the
writes that were not synced. /srv/archive is a folder that all hosts share, like a network file system.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import time
from pathlib import Path

from tests.kubernetes.rig.cache import RigError, run
from tests.kubernetes.rig.machines import until
from tests.machines.downloads import CACHE, DEBIAN, NEWER_PYTHON, WHEELS

STATE = CACHE / "state"
"""The hosts' disks, and a log of all commands. The next start deletes this folder."""
LAPTOP = 2

_LOGGED_MAX = 20_000
_HERE = Path(__file__).parent
_JOIN_CONTROL_GROUP = 'echo 0 > "$0/cgroup.procs" && exec "$@"'


def is_up() -> bool:
    return _first_process() is not None


def start() -> None:
    """Create the network and boot the laptop, which is the only host that has the private ssh key."""
    stop()
    shutil.rmtree(STATE, ignore_errors=True)
    (STATE / "archive").mkdir(parents=True)
    (STATE / "archive").chmod(0o1777)
    run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "test", "-f", STATE / "key")
    _control_group().mkdir()
    namespaces = ["--net", "--pid", "--cgroup", "--fork", "--kill-child", "--mount-proc"]
    join = ["sh", "-c", f"echo $$ > pid; {_JOIN_CONTROL_GROUP}", _control_group()]
    _spawn([*join, "unshare", *namespaces, "bash", _HERE / "network.sh"], "network.log")
    log = STATE / "network.log"
    until("the network exists", lambda: (STATE / "started").exists() or log.read_text(), every_s=0.1)
    if not (STATE / "started").exists():
        raise RigError(f"The hosts' network did not start:\n{log.read_text()}")
    boot(LAPTOP)
    on(LAPTOP, "umask 077; cat > .ssh/id_ed25519", given=(STATE / "key").read_bytes())


def stop() -> None:
    """End all hosts. Their mounts and network interfaces disappear with them."""
    if (pid := _first_process()) is not None:
        os.kill(pid, signal.SIGKILL)
    if (group := _control_group()).exists():
        until("all hosts have ended", lambda: "populated 0" in (group / "cgroup.events").read_text())
        run("find", group, "-depth", "-type", "d", "-delete")


def boot(*hosts: int) -> None:
    """Turn hosts on, and wait until their sshd is running. A host's first boot creates its disk."""
    for host in hosts:
        _spawn([*_in_network(), "bash", _HERE / "boot.sh", host, DEBIAN, WHEELS, NEWER_PYTHON], f"{host}.log")
    ready = "systemctl is-active ssh && test ! -e /run/nologin"
    until(
        f"the hosts {hosts} have booted (see the logs in {STATE})",
        lambda: all(_init_of(each) and attempt(each, ready).returncode == 0 for each in hosts),
        every_s=1,
    )


def cut_power(*hosts: int) -> None:
    """Kill all processes of these hosts. The cables go first, so that no peer sees a connection close."""
    for host in hosts:
        set_cable(host, is_plugged=False)
    run("kill", "-KILL", *map(_init_of, hosts), wrapper=_in_network())
    _wait_until_off(*hosts)


def shut_down(host: int) -> None:
    """Let systemd stop the host's services, and turn the host off."""
    attempt(host, "systemctl poweroff", user="root")
    _wait_until_off(host)


def erase(host: int) -> None:
    """Give a host that is off a newly installed system."""
    run("umount", f"{host}/root", wrapper=_in_network())
    shutil.rmtree(STATE / str(host))


def set_cable(host: int, *, is_plugged: bool) -> None:
    place = ["master", "lan"] if is_plugged else ["nomaster"]
    run("ip", "link", "set", f"port{host}", *place, wrapper=_in_network())


def attempt(
    host: int, command: str, *, user: str = "ray", given: bytes = b"", is_logged: bool = True
) -> subprocess.CompletedProcess[str]:
    """Run a command in an interactive login shell on a host. The result's ``stdout`` has all output."""
    init = _init_of(host)
    assert init, f"host {host} is off"
    enter = [
        *_in_network(),
        "nsenter",
        "--target",
        init,
        "--all",
        "env",
        "-i",
        "/sbin/runuser",
        "-u",
        user,
        "--",
    ]
    # An interactive shell without a terminal complains on stderr, so only the command's own stderr is kept.
    login = 'set -a; . /etc/environment; TERM=dumb COLUMNS=200; cd; exec setsid -w bash -lic "$0"'
    words = [*enter, "/bin/sh", "-c", login, f"( {command}\n) 2>&1"]
    done = subprocess.run(words, input=given, capture_output=True, check=False)
    output = done.stdout.decode(errors="replace").replace("\r", "")
    with (STATE / "commands.log").open("a") as log:
        print(
            f"{time.strftime('%X')} host{host}$ {command}\n{output[-_LOGGED_MAX:] if is_logged else ''}",
            file=log,
        )
    return subprocess.CompletedProcess(command, done.returncode, output, done.stderr.decode())


def on(host: int, command: str, **options) -> str:
    """Run a command as :func:`attempt` does, assert that it succeeds, and return its output."""
    done = attempt(host, command, **options)
    assert done.returncode == 0, (
        f"`{command}` exited with {done.returncode} on {host}:\n{done.stdout[-6000:]}"
    )
    return done.stdout


def _wait_until_off(*hosts: int) -> None:
    until(
        "the hosts are off", lambda: not any((STATE / f"{each}/pid").exists() for each in hosts), every_s=0.2
    )


def _spawn(command: list[object], log: str) -> None:
    with (STATE / log).open("a") as output:
        words = ["setsid", "--fork", *map(str, command)]
        subprocess.run(words, cwd=STATE, stdin=subprocess.DEVNULL, stdout=output, stderr=output, check=True)


def _control_group() -> Path:
    """Return the control group that contains all hosts."""
    return Path(run("findmnt", "-nf", "-t", "cgroup2", "-o", "TARGET").strip(), "raftlog-machines")


def _in_network() -> list[str]:
    """Return the beginning of a command line that runs beside the hosts' bridge."""
    if (pid := _first_process()) is None:
        raise RigError("The test hosts are not running.")
    enter = ["nsenter", "--target", str(pid), "--net", "--pid", "--mount", "--cgroup", f"--wdns={STATE}"]
    return ["sh", "-c", _JOIN_CONTROL_GROUP, str(_control_group()), *enter]


def _first_process() -> int | None:
    """Return the id of the process that runs network.sh, or None if there is none."""
    with contextlib.suppress(OSError, IndexError):
        parent = (STATE / "pid").read_text().strip()
        # After the hosts have ended, another process may have got the same id.
        if b"machines/network.sh" in Path(f"/proc/{parent}/cmdline").read_bytes():
            return int(Path(f"/proc/{parent}/task/{parent}/children").read_text().split()[0])
    return None


def _init_of(host: int) -> str | None:
    """Return the id of a host's systemd within the network's namespaces, or None if it is not running."""
    proc = Path(f"/proc/{_first_process()}/root/proc")
    with contextlib.suppress(OSError):
        parent = (STATE / f"{host}/pid").read_text().strip()
        for child in (proc / f"{parent}/task/{parent}/children").read_text().split():
            if (proc / child / "comm").read_text() == "systemd\n":
                return child
    return None

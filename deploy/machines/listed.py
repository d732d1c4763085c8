"""Acts on all machines that cluster.yaml lists. Run it on the head.

    check          Fail unless every machine has a broker, and name each machine that has none.
    stop           Stop Ray on every machine, and disable its systemd unit. The data stays.

``ray up`` uses the other two commands:

    head-address   Print the head's address.
    set-up         Set up one worker after the other, and check the result.
"""

# `ray up` itself sets up only the head, and leaves the workers to Ray's autoscaler. For a fixed list of
# machines, autoscaler v2 omits the last worker, v1 never retries a failed one, and neither reports a failure
# to `ray up`. Both would also compete with systemd. This script therefore sets up the workers
# itself, with ssh and rsync.

from __future__ import annotations

import argparse
import json
import logging
import os
import shlex
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

CONFIG_PATH: Final = Path.home() / "ray_bootstrap_config.yaml"
"""The copy of cluster.yaml that ``ray up`` has written, as JSON."""
CHECKOUT: Final = "~/raftlog-checkout"
HERE: Final = f"{CHECKOUT}/deploy/machines"
CLUSTER: Final = os.environ.get("RAFTLOG_CLUSTER", "default")
PATIENCE_S: Final = 180
_CHOSEN_BY_OPTIONS: Final = ("label selector", "fixed number of brokers", "enough brokers", "offers no CPUs")
"""Parts of the reasons for which a node has no broker on purpose."""

Config = dict[str, Any]
Failures = dict[str, str]
"""Maps the address of each machine that has a problem to the cause."""


def machines(config: Config) -> list[str]:
    """Return the addresses of all machines, beginning with the head's."""
    return [config["provider"]["head_ip"], *config["provider"]["worker_ips"]]


def ssh(config: Config) -> list[str]:
    """Return the beginning of an ssh command that has the login of Ray's launcher."""
    auth = config["auth"]
    key = ["-i", os.path.expanduser(auth["ssh_private_key"])] if "ssh_private_key" in auth else []
    options = ["BatchMode=yes", "ConnectTimeout=15", "ServerAliveInterval=15", "LogLevel=ERROR"]
    options += ["StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null"]  # The launcher sets these too.
    return ["ssh", "-l", auth["ssh_user"], *key, *(f"-o{each}" for each in options)]


def run_on(config: Config, machine: str, command: str) -> subprocess.CompletedProcess[str]:
    """Run a short command in the home directory of a machine, and capture its output."""
    words = ["bash", "-c", f"cd; {command}"]
    if machine != machines(config)[0]:
        words = [*ssh(config), machine, shlex.join(words)]
    return subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)


def why_unusable(config: Config, worker: str) -> str:
    """Return the reason for which the head cannot copy its files to a worker, or ""."""
    with tempfile.NamedTemporaryFile(dir=Path.home()) as on_head:
        login = run_on(config, worker, f"test -e ~/{Path(on_head.name).name} && exit 2; command -v rsync")
    if login.returncode == 2:
        return (
            "it shares the head's home directory. Use an ssh user whose home is on each machine's own disk."
        )
    if login.returncode == 1:
        return "rsync is not installed"
    if login.returncode:
        cause = login.stderr.strip()
        hint = " The machine must accept ssh_private_key, and that key must have no passphrase."
        return f"the head cannot log in: {cause}{hint if 'denied' in cause else ''}"
    return ""


def copy_to(config: Config, worker: str, path: str, *options: str) -> None:
    """Copy a file or a folder of the head to the same path on a worker."""
    source = Path(path).expanduser()
    target = Path(path.removeprefix("~/"))  # rsync resolves a relative path in the home directory.
    run_on(config, worker, f"mkdir -p {shlex.quote(str(target.parent))}")
    rsync = ["rsync", "--archive", "--checksum", "--rsh", shlex.join(ssh(config)), *options]
    subprocess.run([*rsync, f"{source}{'/' if source.is_dir() else ''}", f"{worker}:{target}"], check=True)


def set_up_worker(config: Config, worker: str) -> str:
    """Copy the head's files to a worker, and run its setup and start commands. Return the error, or ""."""
    if cause := why_unusable(config, worker):
        return cause
    head_ip, worker_ip = map(socket.gethostbyname, (machines(config)[0], worker))
    kinds = "initialization_commands", "worker_setup_commands", "worker_start_ray_commands"
    try:
        copy_to(config, worker, CHECKOUT, "--delete", "--filter=protect broker-[0-9]*/***")
        for path in (*config["file_mounts"], *config["cluster_synced_files"]):
            if Path(path).expanduser().exists():
                copy_to(config, worker, path, *(f"--exclude={each}" for each in config["rsync_exclude"]))
        for command in (each for kind in kinds for each in config[kind]):
            # The launcher runs the head's commands in such a shell, which may set up pip or pyenv. With a
            # terminal (-tt), the command ends when the operator interrupts `ray up`.
            script = f"source ~/.bashrc; export RAY_HEAD_IP={head_ip} WORKER_IP={worker_ip}; ({command}\n)"
            shell = shlex.join(["bash", "--login", "-i", "-c", script])
            subprocess.run([*ssh(config), "-tt", worker, shell], stdin=subprocess.DEVNULL, check=True)
    except subprocess.CalledProcessError:
        return f'its setup failed. The cause is at the end of the section "Setting up {worker}" above.'
    return ""


def has_data(config: Config, machine: str) -> bool:
    """Return whether the data directory that the options file names has a broker's folder on a machine."""
    from raftlog.client.cluster.options_file import configured_data_dir

    data_dir = os.path.expandvars(configured_data_dir(CLUSTER) or f"~/.local/share/raftlog/{CLUSTER}")
    return (
        run_on(config, machine, f"ls -d {shlex.quote(data_dir.removeprefix('~/'))}/broker-*").returncode == 0
    )


def check_options(config: Config) -> None:
    """Exit if the options file is wrong. Otherwise, only the next restart would show the mistake."""
    from raftlog.actors.nodes.node_settings import check_cluster_options
    from raftlog.errors import ConfigError

    advice = (
        "Correct deploy/options.yaml and run `ray up` again, or the cluster cannot return after a failure."
    )
    try:
        check_cluster_options(Path(os.environ["RAFTLOG_OPTIONS"]))
    except ConfigError as error:
        sys.exit(f"ERROR: {error}\n{advice}")
    find_broker = subprocess.run(["pgrep", "-f", "^ray::BrokerHost"], capture_output=True, check=False)
    if find_broker.returncode == 0 and not has_data(config, machines(config)[0]):
        sys.exit(f"ERROR: data_dir is not the directory of the running brokers.\n{advice}")


def ray_nodes() -> dict[str, str]:
    """Return the id of each live Ray node, by its address."""
    import ray

    if not ray.is_initialized():
        ray.init("auto", log_to_driver=False, logging_level=logging.ERROR)
    return {each["NodeManagerAddress"]: each["NodeID"] for each in ray.nodes() if each["Alive"]}


def machines_without_ray(config: Config) -> Failures:
    try:
        nodes = ray_nodes()
    except ConnectionError:
        return {machines(config)[0]: "Ray is not running. Start it with `ray up`."}
    cause = "the machine has not joined Ray. Check that it is up, that all TCP ports are open in both "
    cause += "directions, and what `sudo journalctl -u raftlog` says there."
    return {each: cause for each in machines(config) if socket.gethostbyname(each) not in nodes}


def machines_without_brokers(config: Config, *, may_be_stopped: bool) -> Failures:
    """Return the machines that should have a broker and have none. If there are none, print a summary."""
    import raftlog

    if failures := machines_without_ray(config):
        return failures
    try:
        with raftlog.connect(CLUSTER) as log:
            cluster = log.describe_cluster()
    except raftlog.errors.RaftlogError as error:
        if error.details.get("awaits_upgrade"):
            advice = (
                "raftlog is stopped. To upgrade its data for good, run `raftlog start --upgrade` on the head."
            )
        elif error.details.get("is_shut_down"):
            advice = "raftlog was shut down. To start it, run `raftlog start --recover-only` on the head."
        elif not any(has_data(config, each) for each in machines(config)):
            advice = (
                "raftlog is not running. If this is a new cluster, run `raftlog start --new` on the head."
            )
        else:
            return {machines(config)[0]: str(error)}
        if not may_be_stopped:
            sys.exit(advice)
        print(f"All {len(machines(config))} machines run Ray. {advice}")
        return {}
    nodes = ray_nodes()
    serving = {each.node_id for each in cluster.brokers if each.state != "lost"}
    reasons = {node: why for why, some in cluster.nodes_without_brokers.items() for node in some}
    lacking = {
        each: reasons.get(node_id[:12], "its broker does not respond. See `raftlog status`.")
        for each in machines(config)
        if (node_id := nodes.pop(socket.gethostbyname(each), "")) not in serving
    }
    # A machine that has lost its broker's data gets no new broker at first, because the old one still counts.
    lost = {
        each.address.rpartition(":")[0] for each in cluster.brokers if each.state == "lost" and each.replicas
    }
    failures = {}
    for machine, why in lacking.items():
        if not any(each in why for each in _CHOSEN_BY_OPTIONS):
            failures[machine] = why
        elif lost & {socket.gethostbyname(each) for each in machines(config)}:
            failures[machine] = (
                f"it has no broker's data, and the broker of {', '.join(sorted(lost))} is lost. If a disk "
                "was missing, mount it and restart the unit. Otherwise, wait until replace_after has passed."
            )
    if not failures:
        for machine, why in lacking.items():
            print(f"{machine} has no broker: {why}")
        for address in sorted(lost):
            print(
                f"WARNING: the broker of {address} is lost. Once replace_after has passed, its replicas move "
                "to other machines, if there are enough. `raftlog health` shows the progress."
            )
        for address in nodes:
            print(f"WARNING: {address} runs Ray, but cluster.yaml does not list it, so it gets no upgrades.")
        total = len(machines(config))
        print(f"{total - len(lacking)} of {total} machines have a broker.")
    return failures


def wait_until_none(find_failures: Callable[[], Failures]) -> Failures:
    """Repeat a check until it finds nothing or the time is up, and return its last result."""
    deadline, waiting_for = time.monotonic() + PATIENCE_S, None
    while (failures := find_failures()) and time.monotonic() < deadline:
        if waiting_for != list(failures):
            waiting_for = list(failures)
            print(f"Waiting up to {deadline - time.monotonic():.0f} s for {', '.join(failures)}", flush=True)
        time.sleep(3)
    return failures


def check(config: Config, *, may_be_stopped: bool = False) -> Failures:
    failures = wait_until_none(lambda: machines_without_brokers(config, may_be_stopped=may_be_stopped))
    for machine in machines(config):
        if warning := run_on(config, machine, "cat ~/.raftlog-service/warning").stdout:
            print(f"WARNING: {machine}: {warning}", end="")
    return failures


def set_up(config: Config) -> Failures:
    check_options(config)
    failures = {}
    for worker in machines(config)[1:]:
        print(f"\n=== Setting up {worker} ===", flush=True)
        if cause := set_up_worker(config, worker):
            failures[worker] = cause
    print()
    return failures or check(config, may_be_stopped=True)


def stop(config: Config) -> Failures:
    failures = {}
    # The head comes last, because a worker needs it in order to stop its broker cleanly.
    for machine in reversed(machines(config)):
        done = run_on(config, machine, f"bash {HERE}/service.sh stop")
        if done.returncode:
            failures[machine] = f"Ray may still run there, or start at boot: {done.stderr.strip()}"
        else:
            print(f"{machine}: Ray is stopped, and does not start at boot.", flush=True)
    return failures


def print_head_address(config: Config) -> Failures:
    head = machines(config)[0]
    # Debian resolves a machine's own name to 127.0.1.1, where no worker can reach the head.
    if (address := socket.gethostbyname(head)).startswith("127."):
        return {head: f"the head resolves this name to {address}. Set head_ip to its address in the network."}
    print(address)
    return {}


def main() -> None:
    commands: dict[str, Callable[[Config], Failures]] = {
        "check": check,
        "stop": stop,
        "head-address": print_head_address,
        "set-up": set_up,
    }
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("command", choices=commands)
    command = commands[parser.parse_args().command]
    try:
        config = json.loads(CONFIG_PATH.read_text())
        machines(config)
    except OSError, ValueError, KeyError:
        sys.exit(f"{CONFIG_PATH} lists no machines. Run this on the head of a cluster from cluster.yaml.")
    if failures := command(config):
        sys.exit("\n".join(f"ERROR: {machine}: {cause}" for machine, cause in failures.items()))


if __name__ == "__main__":
    main()

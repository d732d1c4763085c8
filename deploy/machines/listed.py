"""Acts on all machines that cluster.yaml lists. Run it on the head.

    check          Fail unless every machine has a broker, and name each machine that has none.
    stop           Stop Ray on every machine, and disable its systemd unit. The data stays.

``ray up`` uses the other two commands:

    head-address   Print the head's address.
    set-up         Let Ray's launcher set up one worker after the other, and check the result.
"""

# `ray up` itself sets up only the head, and leaves the workers to Ray's autoscaler. For a fixed list of
# machines, autoscaler v2 omits the last worker, v1 never retries a failed one, and neither reports a failure
# to `ray up`. Both would also compete with systemd. This script therefore calls the launcher's updater
# itself.
#
# After a rollback, this script runs with the previous release of raftlog, so it must not use anything newer.

from __future__ import annotations

import argparse
import json
import logging
import os
import socket
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

CONFIG_PATH: Final = Path.home() / "ray_bootstrap_config.yaml"
"""The copy of cluster.yaml that ``ray up`` has written, as JSON."""
HERE: Final = "~/raftlog-checkout/deploy/machines"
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


def run_on(config: Config, machine: str, command: str) -> subprocess.CompletedProcess[str]:
    """Run a short command on a machine, with the login that Ray's launcher uses, and capture its output."""
    auth = config["auth"]
    key = ["-i", auth["ssh_private_key"]] if "ssh_private_key" in auth else []
    options = "BatchMode=yes ConnectTimeout=15 ServerAliveInterval=15 LogLevel=ERROR"
    options += (
        " StrictHostKeyChecking=no UserKnownHostsFile=/dev/null"  # The launcher sets these two as well.
    )
    ssh = ["ssh", *key, *(f"-o{each}" for each in options.split()), f"{auth['ssh_user']}@{machine}"]
    shell = ["bash", "-c"] if machine == machines(config)[0] else ssh
    words = [*shell, f"export PATH=~/raftlog-venv/bin:$PATH; {command}"]
    return subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)


def set_up_worker(config: Config, worker: str) -> str:
    """Copy the file mounts to a worker, and run its setup and start commands. Return the error, or ""."""
    from ray.autoscaler._private.cli_logger import cli_logger
    from ray.autoscaler._private.local.node_provider import LocalNodeProvider
    from ray.autoscaler._private.updater import NodeUpdaterThread
    from ray.autoscaler._private.util import with_envs
    from ray.autoscaler.tags import NODE_KIND_WORKER, TAG_RAY_NODE_KIND

    # The updater would retry a failing login for 15 minutes.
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
    addresses = {"RAY_HEAD_IP": machines(config)[0], "WORKER_IP": worker}
    addresses = {name: socket.gethostbyname(each) for name, each in addresses.items()}
    cli_logger.configure(log_style="pretty", verbosity=0)
    logging.getLogger("ray.autoscaler").setLevel(logging.WARNING)
    provider = LocalNodeProvider(config["provider"], config["cluster_name"])
    # This call only marks the workers as running in the provider's file. The updater rejects other machines.
    provider.create_node({}, {TAG_RAY_NODE_KIND: NODE_KIND_WORKER}, len(machines(config)))
    updater = NodeUpdaterThread(
        node_id=worker,
        provider_config=config["provider"],
        provider=provider,
        auth_config=config["auth"],
        cluster_name=config["cluster_name"],
        file_mounts=config["file_mounts"],
        initialization_commands=config["initialization_commands"],
        setup_commands=with_envs(config["worker_setup_commands"], addresses),
        ray_start_commands=with_envs(config["worker_start_ray_commands"], addresses),
        # With an unchanged hash, the updater would skip the setup of a machine that has been reinstalled.
        runtime_hash=uuid.uuid4().hex,
        file_mounts_contents_hash=None,
        is_head_node=False,
        cluster_synced_files=config["cluster_synced_files"],
        rsync_options={name: config[name] for name in ("rsync_exclude", "rsync_filter")},
    )
    try:
        updater.do_update()
    except Exception as error:  # noqa: BLE001 - the launcher has no common type for its errors
        return f'{error} The cause is at the end of the section "Setting up {worker}" above.'
    return ""


def head_has_data() -> bool:
    """Return whether the data directory that the options file names has a broker's folder on the head."""
    from raftlog.client.cluster.options_file import configured_data_dir

    data_dir = configured_data_dir(CLUSTER) or f"~/.local/share/raftlog/{CLUSTER}"
    return any(Path(os.path.expandvars(data_dir)).expanduser().glob("broker-*"))


def check_options() -> None:
    """Exit if the options file is wrong. Otherwise, only the next restart would show the mistake."""
    from raftlog.actors.node_settings import check_options_file
    from raftlog.errors import ConfigError

    advice = (
        "Correct deploy/options.yaml and run `ray up` again, or the cluster cannot return after a failure."
    )
    try:
        check_options_file(Path(os.environ["RAFTLOG_OPTIONS"]))
    except ConfigError as error:
        sys.exit(f"ERROR: {error}\n{advice}")
    find_broker = subprocess.run(["pgrep", "-f", "^ray::BrokerHost"], capture_output=True, check=False)
    if find_broker.returncode == 0 and not head_has_data():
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
        if error.details.get("is_shut_down"):
            advice = "raftlog was shut down. To start it, run `raftlog start --recover-only` on the head."
        elif not head_has_data():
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
        elif lost:
            failures[machine] = (
                f"it has no broker's data, and the broker of {', '.join(sorted(lost))} is lost. If a disk "
                "was missing, mount it and restart the unit. Otherwise, wait until replace_after has passed."
            )
    if not failures:
        for machine, why in lacking.items():
            print(f"{machine} has no broker: {why}")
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
    check_options()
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
    except (OSError, ValueError, KeyError):
        sys.exit(f"{CONFIG_PATH} lists no machines. Run this on the head of a cluster from cluster.yaml.")
    if failures := command(config):
        sys.exit("\n".join(f"ERROR: {machine}: {cause}" for machine, cause in failures.items()))


if __name__ == "__main__":
    main()

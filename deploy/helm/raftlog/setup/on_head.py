"""The steps of the setup Job that need raftlog's API. Each runs on Ray's head, and can be repeated safely."""

from __future__ import annotations

import json
import logging
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from raftlog import ClusterDescription, Log
    from raftlog.errors import NotRunning

EXIT_NO_BROKERS: Final = 10
EXIT_BROKER_LOST: Final = 11
EXIT_OTHER_PYTHON: Final = 12
START_TIMEOUT_S: Final = 300.0
CALL_TIMEOUT_S: Final = 60.0
POLL_S: Final = 2.0


def python_version() -> str:
    """Return the minor version of Python that runs this process, such as "3.14"."""
    return f"{sys.version_info.major}.{sys.version_info.minor}"


def wait(
    why_not: Callable[[Log], str],
    timeout_s: float = float("inf"),
    on_not_running: Callable[[NotRunning], None] | None = None,
) -> None:
    """Call ``why_not`` until it returns an empty string, and print each new reason that it gives."""
    import raftlog
    from raftlog.errors import ConnectionLost, NotRunning, RequestTimeout

    deadline, previous = time.monotonic() + timeout_s, ""
    while True:
        not_running = None
        try:
            with raftlog.connect() as log:
                reason = why_not(log)
        except NotRunning as error:
            reason, not_running = str(error), error
        except (ConnectionLost, RequestTimeout) as error:
            reason = str(error)
        if not reason:
            return
        if time.monotonic() >= deadline:
            sys.exit(f"gave up after {timeout_s:.0f} seconds: {reason}")
        if reason != previous:
            print(f"waiting: {reason}", flush=True)
        previous = reason
        if on_not_running is not None and not_running is not None:
            on_not_running(not_running)
        time.sleep(POLL_S)


def why_broker_is_missing(cluster: ClusterDescription) -> str:
    """Return which broker has replicas but does not respond, or an empty string."""
    for broker in cluster.brokers:
        if broker.state == "lost" and broker.replicas:
            return f"broker {broker.id} does not respond"
    return ""


def why_not_in_sync(log: Log) -> str:
    """Return why it is not safe to stop a broker now, or an empty string if it is safe."""
    cluster = log.describe_cluster()
    if reason := why_broker_is_missing(cluster):
        return reason
    lost = {broker.id for broker in cluster.brokers if broker.state == "lost"}
    topics = [*cluster.internal, *(log.describe_topic(name) for name in log.topics())]
    partitions = [(f"{topic.name}[{each.index}]", each) for topic in topics for each in topic.partitions]
    if cluster.metadata is not None:
        partitions.append(("the metadata", cluster.metadata))
    for name, partition in partitions:
        for replica in partition.replica_states if len(partition.replicas) > 1 else ():
            if replica.broker in set(partition.replicas) - lost and not replica.is_well:
                return f"the replica of {name} on broker {replica.broker} is not in sync"
    return ""


def attach_ray() -> None:
    """Attach this process to the Ray cluster, unless it is attached."""
    import ray

    if not ray.is_initialized():
        ray.init(address="auto", logging_level=logging.ERROR, log_to_driver=False)


def find_brokers(except_hosts: list[str] | None = None) -> None:
    """Exit with ``EXIT_NO_BROKERS`` if Ray has no broker actor. This does not need the metadata actor.

    With ``except_hosts``, the brokers at these addresses do not count, nor do those that have not started.
    """
    import ray
    from ray.exceptions import ActorDiedError, ActorUnschedulableError, RayError

    def counts(name: str) -> bool:
        if except_hosts is None:
            return True
        try:
            info = ray.get(ray.get_actor(name, "raftlog").call.remote("info"), timeout=CALL_TIMEOUT_S)
        except ValueError, ActorDiedError, ActorUnschedulableError:
            return False
        except RayError:
            return True  # A broker that does not respond could be anywhere.
        return info is not None and info.address[1] not in except_hosts

    attach_ray()
    actors = ray.util.list_named_actors(all_namespaces=True)
    names = [each["name"] for each in actors if each["namespace"] == "raftlog" and ":broker-" in each["name"]]
    if not any(map(counts, names)):
        sys.exit(EXIT_NO_BROKERS)


def check_starts() -> None:
    """Fail if a broker keeps rejecting its settings, for example because its pod lacks a file."""
    import ray
    from ray.exceptions import RayError

    def errors() -> dict[int, str]:
        try:
            actor = ray.get_actor("default:metadata", "raftlog")
            brokers = ray.get(actor.call.remote("brokers"), timeout=CALL_TIMEOUT_S)
        except ValueError, RayError:
            return {}
        return {broker: why.message for broker, why in brokers.items() if "ConfigError: " in str(why)}

    def current_attempt(broker: int) -> object:
        """Return the actor that is starting a broker, or None between two attempts. Each has a new actor."""
        try:
            return ray.get_actor(f"default:broker-{broker}", "raftlog")
        except ValueError:
            return None

    attach_ray()
    deadline = time.monotonic() + CALL_TIMEOUT_S
    first_attempts: dict[int, object] = {}
    # An error may come from a pod that has been replaced since. It counts only after an attempt has ended
    # during this step. The error's text cannot show that, because it is the same for every attempt.
    while (failing := errors()) and time.monotonic() < deadline:
        for broker in failing:
            attempt = current_attempt(broker)
            if attempt is None:
                continue
            first_attempt = first_attempts.setdefault(broker, attempt)
            if attempt != first_attempt and (why := errors().get(broker)):
                reason = why.rpartition("ConfigError: ")[2]
                sys.exit(f"broker {broker} does not start: {reason}; correct the values, or roll back")
        time.sleep(POLL_S)


def check_values(archive: str | None, removed_user: str) -> None:
    """Fail if the cluster has another archive than this one, or still has this user."""
    from raftlog.archive.open_bucket import open_bucket

    def check(log: Log) -> str:
        brokers = [each for each in log.describe_cluster().brokers if each.state != "lost"]
        if not brokers:
            return "no broker responds"
        in_use = max(broker.archive for broker in brokers)
        if in_use != (open_bucket(f"{archive.rstrip('/')}/{log.name}").url if archive else ""):
            sys.exit(
                f"archive.url is {archive or 'empty'}, but the cluster uses {in_use or 'no archive'}: undo "
                'the change, or follow "Add, move or remove the archive" in '
                "docs/operate/kubernetes.md"
            )
        if removed_user in log.describe_security().users:
            sys.exit(
                f"user.name is empty, but the user {removed_user} still exists, and the chart removes no "
                "user: undo the change, or first run `raftlog users remove` on the head"
            )
        return ""

    wait(check, START_TIMEOUT_S)


def settle(patience_s: float) -> None:
    """Wait until all replicas are in sync.

    After ``patience_s``, exit with ``EXIT_BROKER_LOST`` if a broker with replicas does not respond.
    """
    deadline = time.monotonic() + patience_s

    def why_not(log: Log) -> str:
        if time.monotonic() >= deadline and why_broker_is_missing(log.describe_cluster()):
            sys.exit(EXIT_BROKER_LOST)
        return why_not_in_sync(log)

    wait(why_not)


def running(may_upgrade: bool = False) -> None:
    """Wait until the automatic start has recovered the cluster.

    With ``may_upgrade``, upgrade the data if the automatic start finds that of an earlier major version.
    """
    on_not_running = upgrade_if_awaited if may_upgrade else None
    wait(
        lambda log: "" if log.describe_cluster().brokers else "no broker has started",
        START_TIMEOUT_S,
        on_not_running,
    )


def upgrade_if_awaited(error: NotRunning) -> None:
    """Start the cluster with ``--upgrade`` if it is waiting for that. A failure is retried by the caller."""
    if error.details.get("awaits_upgrade"):
        subprocess.run(["raftlog", "start", "--upgrade"], check=False)


def healthy(groups: list[str]) -> None:
    """Wait until each of these worker groups runs a broker, and all replicas are in sync."""

    def why_not(log: Log) -> str:
        served = {each.worker_group for each in log.describe_cluster().brokers if each.state != "lost"}
        missing = [group for group in groups if group not in served]
        if missing:
            check_starts()
        return f"no broker runs in {', '.join(missing)}" if missing else why_not_in_sync(log)

    wait(why_not)


def drain(groups: list[str]) -> None:
    """Move all replicas off the brokers of these worker groups."""

    def why_not(log: Log) -> str:
        brokers = log.describe_cluster().brokers
        for broker in brokers:
            if broker.state == "lost" and broker.replicas:  # This broker may belong to one of the groups.
                return f"broker {broker.id} does not respond, and still has replicas"
        brokers = [broker for broker in brokers if broker.state != "lost"]
        leaving = [broker for broker in brokers if broker.worker_group in groups]
        remaining = len(brokers) - len(leaving)
        for name in log.topics() if leaving else ():
            factor = max(len(each.replicas) for each in log.describe_topic(name).partitions)
            if factor > remaining and all(broker.state == "alive" for broker in leaving):
                sys.exit(
                    f"topic {name} has {factor} replicas, but only {remaining} brokers would remain: "
                    "lower its replication factor first, or keep more brokers"
                )
        # A broker's drain is cancelled when its pod restarts, so every round checks it.
        if undrained := [broker.id for broker in leaving if broker.state == "alive"]:
            log.drain(undrained)
        busy = [broker for broker in leaving if broker.replicas or broker.id in undrained]
        return "; ".join(
            f"broker {each.id} in {each.worker_group} has {each.replicas} replicas" for each in busy
        )

    running()
    wait(why_not)


def undrain(groups: list[str]) -> None:
    """Cancel the drain of the brokers of these worker groups."""

    def cancel(log: Log) -> str:
        brokers = log.describe_cluster().brokers
        if ids := [each.id for each in brokers if each.worker_group in groups and each.state == "draining"]:
            log.drain(ids, undo=True)
        return ""

    wait(cancel, START_TIMEOUT_S)


def compare_python(wanted: str) -> None:
    """Exit with EXIT_OTHER_PYTHON unless the head runs this minor version of Python."""
    if python_version() != wanted:
        print(f"the head runs Python {python_version()}")
        sys.exit(EXIT_OTHER_PYTHON)


def secure(user: str, add: str, password_file: str, require_login: bool) -> None:
    """Add the first user, and require logins if asked to.

    ``add`` is "always", "never", or "if_new" for a cluster that neither has users nor requires logins.
    """

    def apply(log: Log) -> str:
        security = log.describe_security()
        is_new = not security.users and security.settings.login != "required"
        if user and user not in security.users:
            if add == "always" or (add == "if_new" and is_new):
                log.add_user(user, Path(password_file).read_text().removesuffix("\n"))
                print(f"added the user {user}")
            else:
                print(f"the user {user} does not exist, and is not added again; `raftlog users add` adds it")
        if require_login and security.settings.login != "required":
            log.alter_security({"login": "required"})
            print("logins are now required")
        return ""

    wait(apply, START_TIMEOUT_S)


def command(arguments: list[str], options: str) -> None:
    """Run a raftlog command with an options file that has this content."""
    with tempfile.NamedTemporaryFile("w", suffix=".yaml") as file:
        file.write(options)
        file.flush()
        if subprocess.run(["raftlog", *arguments, "--options", file.name], check=False).returncode:
            sys.exit(1)


if __name__ == "__main__":
    globals()[sys.argv[1]](**json.loads(sys.argv[2]))

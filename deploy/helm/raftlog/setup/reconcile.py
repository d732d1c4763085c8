"""The chart's setup Jobs, which do what KubeRay does not: ``python reconcile.py PHASE``.

- ``apply`` is an ordinary Job, whose name changes with the values. It replaces outdated pods one at a time,
  creates the cluster and the first user on the first installation, and applies the options.
- ``prepare`` is a hook that runs before any object changes. It rejects values early, drains the brokers that
  are going to be removed, and deletes the RayCluster if the change needs a new one. Where no hooks run,
  ``apply`` does the same, except that it asks the user to delete the RayCluster.
- ``remove`` is a hook that runs before Helm uninstalls the release.

Each phase compares what exists with what the release asks for, so it can be interrupted and run again.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

from apis import POLL_S, Failed, Head, Kubernetes, Rejected, Unavailable, wait
from on_head import EXIT_BROKER_LOST, EXIT_NO_BROKERS, EXIT_OTHER_PYTHON, python_version
from ray_cluster import HEAD_GROUP, Pod, RayCluster, is_broker_group
from release import Release, check_image, option
from state import State

EXIT_DO_NOT_RETRY: Final = 2
PASSWORD_FILE: Final = "/etc/raftlog/user/password"
"""Where the head's pod mounts the first user's password."""
READY_TIMEOUT_S: Final = 60.0
"""How long the Job first waits for the brokers' pods to become ready, before it looks for a reason."""


class Setup:
    """The three phases, for one release. ``check_image`` raises Failed if the image is unsuitable."""

    def __init__(
        self, release: Release, kubernetes: Kubernetes, head: Head, check_image: Callable[[], None]
    ) -> None:
        self._release, self._kubernetes, self._head = release, kubernetes, head
        self._check_image = check_image
        self._cluster, self._state = RayCluster(kubernetes, release.name), State(kubernetes, release)
        self._is_secured = False

    # -- the phases ------------------------------------------------------------------------------------------

    def prepare(self) -> None:
        """Do what has to happen before the RayCluster is created or changed."""
        release, cluster = self._release, self._cluster
        self._check_image()
        self._check_major_version()
        self._delete_apply_jobs()
        self._state.create()
        if (found := cluster.find()) and "deletionTimestamp" in found["metadata"]:
            cluster.delete()  # An interrupted run has begun to delete it.
        elif found:
            self._check_values()
            wanted = {f"broker-{number}" for number in range(release.brokers)}
            self._drain(
                [each for each in cluster.templates() if is_broker_group(each) and each not in wanted]
            )
            if reason := self._why_recreate():
                print(f"{reason}, so the whole Ray cluster has to restart")
                assert release.cluster_spec is not None
                cluster.check_successor(release.cluster_spec)
                cluster.delete()
            else:
                cluster.let_helm_update()
        self._state.create_secrets()

    def apply(self) -> None:
        """Bring the pods and raftlog in line with the RayCluster and the options."""
        release, cluster, state = self._release, self._cluster, self._state
        cluster.wait_for_digest(release.digest)
        self._delete_apply_jobs(before=f"{release.name}-apply-{release.digest}")
        self._check_image()
        self._check_major_version()
        self._state.create()
        state.create_secrets()
        cluster.check_worker_groups(release.worker_groups)
        cluster.wait_until_accepted()
        cluster.check_templates()
        if release.head_state == "redis":
            wait(self._update_redis)
        if reason := self._why_recreate():
            # KubeRay never finishes deleting a RayCluster whose spec has lost its Redis.
            raise Failed(
                f"{reason}: run `kubectl delete raycluster {release.name}` after you have returned to the "
                "previous values, and then apply the new ones again"
            )
        self._check_values()

        groups = [group for group in cluster.templates() if is_broker_group(group)]
        self._replace_head_and_brokers([HEAD_GROUP, *groups])
        wait(lambda: cluster.why_not([HEAD_GROUP], "ready") or cluster.why_not(groups, "running"))
        if state.read()["created"] != "true" and release.may_create:
            arguments = ["autostart", "--create", "--nodes", str(len(groups))]
            self._run("command", arguments=arguments, options=release.options)
        else:
            self._run("running", may_upgrade=release.upgrade_to == release.major_version)
        state.save(created="true")
        self._remove_surplus_pods(groups)

        self._secure()
        self._run("healthy", groups=groups)
        # The brokers already have their pods' settings, so this command only updates the metadata actor.
        self._run("command", arguments=["restart", "--if-changed"], options=release.options)
        state.save(**{"options.yaml": release.options})

        for pod in cluster.outdated():
            if pod.group not in (HEAD_GROUP, *groups):
                cluster.delete_pods([pod])
        wait(lambda: cluster.why_not([HEAD_GROUP, *groups], "ready"))
        print(f"raftlog is running in {len(groups)} broker pods")

    def remove(self) -> None:
        """Delete the RayCluster while Redis still exists."""
        self._delete_apply_jobs()
        self._cluster.delete()

    # -- before any pod changes ------------------------------------------------------------------------------

    def _delete_apply_jobs(self, before: str = "") -> None:
        """Delete the Jobs of the phase ``apply``, or only those that are older than the Job ``before``.

        A running Job would work against this one. A finished Job would keep its values from being applied
        again, in a rollback or a second attempt, because the new Job would have the same name.
        """
        selector = f"raftlog/release%3D{self._release.name},raftlog/phase%3Dapply"
        jobs = self._kubernetes.call("GET", f"jobs?labelSelector={selector}")["items"]
        created = {job["metadata"]["name"]: job["metadata"]["creationTimestamp"] for job in jobs}
        for name, timestamp in created.items():
            if not before or timestamp < created.get(before, ""):
                self._kubernetes.call("DELETE", f"jobs/{name}?propagationPolicy=Background")

    def _other_major_version(self) -> int | None:
        """Return the major version of raftlog in the existing pods, or None if it is this release's."""
        found = {pod.major_version for pod in self._cluster.pods() if pod.major_version is not None}
        return min(found - {self._release.major_version}, default=None)

    def _check_major_version(self) -> None:
        """Reject a change of raftlog's major version, unless the user has asked for it."""
        found, wanted = self._other_major_version(), self._release.major_version
        if found is not None and self._release.upgrade_to != wanted:
            raise Failed(
                f"raftlog changes from {found}.x to {wanted}.x, which stops the whole Ray cluster and "
                f"cannot be undone: follow docs/operate/upgrade.md, and set the value upgradeTo to {wanted}"
            )

    def _check_values(self) -> None:
        """Reject changes that the Job cannot apply. This comes before the pods lose the archive's Secret."""
        release, state = self._release, self._state.read()
        archive, users = option(release.options, "archive"), json.loads(state["users"])
        removed_user = users[-1] if users and not release.user else ""
        if archive == option(state["options.yaml"], "archive") and not removed_user:
            return
        # A cluster that is down may need the new pods in order to start. It is checked once it runs.
        if not self._cluster.why_not([HEAD_GROUP], "ready") and self._has_brokers():
            self._run("check_values", archive=archive, removed_user=removed_user)

    def _why_recreate(self) -> str:
        """Return why pods of this release cannot join the existing Ray cluster, or an empty string."""
        if (major_version := self._other_major_version()) is not None:
            return f"raftlog changes from {major_version}.x to {self._release.major_version}.x"

        spec, wanted = self._cluster.get()["spec"], self._release.head_state
        options = spec.get("gcsFaultToleranceOptions")
        backend = "none" if options is None else options.get("backend") or "redis"
        # The spec may have changed since the pods started, so the pods and the head are asked if possible.
        found = {pod.head_state for pod in self._cluster.pods() if pod.head_state} - {wanted}
        if found or backend != wanted.split()[0]:
            return f"the head's fault tolerance changes from {min(found, default=backend)} to {wanted}"
        is_head_ready = not self._cluster.why_not([HEAD_GROUP], "ready")
        version = self._head.ray_version() if is_head_ready else spec.get("rayVersion")
        if version != self._release.ray_version:
            return f"Ray changes from {version} to {self._release.ray_version}"

        # Ray rejects a node with another minor version of Python. This Job runs in the new image.
        python = python_version()
        if is_head_ready and self._run("compare_python", expected_code=EXIT_OTHER_PYTHON, wanted=python):
            return f"Python changes to {python}"
        return ""

    # -- pods ------------------------------------------------------------------------------------------------

    def _update_redis(self) -> str:
        """Help Kubernetes to update Redis's pod. Return why that has not finished, or an empty string."""
        name = f"{self._release.name}-redis"
        redis = self._kubernetes.call("GET", f"statefulsets/{name}")
        pod = self._kubernetes.call("GET", f"pods/{name}-0")
        if (
            not (redis and pod)
            or redis["status"].get("observedGeneration") != redis["metadata"]["generation"]
        ):
            return "Redis has no up-to-date pod"
        is_ready = redis["status"].get("readyReplicas")
        if pod["metadata"]["labels"]["controller-revision-hash"] == redis["status"]["updateRevision"]:
            return "" if is_ready else "Redis's pod is not ready"
        if (
            not is_ready
        ):  # A StatefulSet never replaces a pod that is not ready, such as one that fits no node.
            self._kubernetes.call("DELETE", f"pods/{name}-0")
        return "Redis has no up-to-date pod"

    def _replace_head_and_brokers(self, groups: list[str]) -> None:
        """Replace the outdated pods of these groups, never stopping a broker while another is missing."""
        cluster, timeout_s = self._cluster, READY_TIMEOUT_S
        while outdated := [pod for pod in cluster.outdated() if pod.group in groups]:
            # The head comes before running brokers, because it cannot start a broker of another release. A
            # pod that is not ready comes before ready ones, because it may need the change to become ready.
            pod = min(
                outdated, key=lambda pod: (pod.is_running, pod.group != HEAD_GROUP, pod.is_ready, pod.group)
            )
            if not pod.is_running or (pod.group == HEAD_GROUP and not pod.is_ready):
                cluster.delete_pods([pod])  # This pod serves nobody.
                continue
            wait(partial(cluster.why_not, [HEAD_GROUP], "ready"))
            others = [group for group in groups if group != pod.group]
            if not self._has_brokers():
                print("no broker is running, so all outdated pods can be replaced at once")
                cluster.delete_pods(outdated)
            elif pod.group != HEAD_GROUP and (idle := self._without_brokers(outdated)):
                cluster.delete_pods(idle)
            elif wait(partial(cluster.why_not, others, "ready"), timeout_s):
                if self._wait_until_safe_to_delete(pod, timeout_s):
                    cluster.delete_pods([pod])
                else:
                    # A broker has died meanwhile. If its pod has another release than the head, it cannot
                    # restart there. The next round therefore chooses again, and replaces that pod first.
                    timeout_s *= 2
            elif pod.group == HEAD_GROUP:  # The missing broker may be waiting for the new head.
                cluster.delete_pods([pod])
            else:
                self._run("check_starts")
                timeout_s *= 2  # Ray keeps a record of each step, so a long wait must not repeat them often.

    def _wait_until_safe_to_delete(self, pod: Pod, patience_s: float) -> bool:
        """Return True when all replicas are in sync, or False if a broker is lost after ``patience_s``."""
        # Readiness is up to several probes out of date, so the brokers are asked as well. The exception is a
        # pod that is the only one not to be ready, because its broker may never catch up.
        if self._cluster.why_not([pod.group], "ready"):
            return True

        if pod.group != HEAD_GROUP:
            self._secure()  # The next pod may open the Kafka port.
        return self._run("settle", expected_code=EXIT_BROKER_LOST, patience_s=patience_s) == 0

    def _has_brokers(self, **arguments: Any) -> bool:
        return self._head.run("find_brokers", **arguments) != EXIT_NO_BROKERS

    def _without_brokers(self, pods: list[Pod]) -> list[Pod]:
        """Return those of these pods that are not ready, and in which certainly no broker is serving."""
        addresses = {pod.address for pod in self._cluster.pods()}
        return [
            pod
            for pod in pods
            if not pod.is_ready and not self._has_brokers(except_hosts=sorted(addresses - {pod.address}))
        ]

    def _remove_surplus_pods(self, groups: list[str]) -> None:
        """Delete the pods of groups that the RayCluster no longer has. KubeRay would leave them running."""
        if kept := [group for group in self._state.read()["draining"].split() if group in groups]:
            self._run("undrain", groups=kept)  # The upgrade that began to drain them was abandoned.
        existing = self._cluster.templates()
        surplus = [pod for pod in self._cluster.pods() if pod.group not in existing]
        self._drain([pod.group for pod in surplus if is_broker_group(pod.group)])
        self._cluster.delete_pods(surplus)
        self._state.save(draining="")

    # -- raftlog ---------------------------------------------------------------------------------------------

    def _secure(self) -> None:
        """Add the first user if that has never been done, and require logins if the Kafka port is open."""
        if self._is_secured:
            return
        self._check_values()
        user, earlier = self._release.user, json.loads(self._state.read()["users"])
        # Without any record, the cluster is either new, or has outlived the ConfigMap as a restored one does.
        add = "never" if user in earlier else "always" if earlier else "if_new"
        require_login = option(self._release.options, "kafka_port") is not None
        self._run("secure", user=user, add=add, password_file=PASSWORD_FILE, require_login=require_login)
        self._state.save(users=json.dumps([*(each for each in earlier if each != user), user]))
        self._is_secured = True

    def _drain(self, groups: list[str]) -> None:
        state = self._state.read()
        if groups and state["created"] == "true":
            self._state.save(draining=" ".join(sorted({*state["draining"].split(), *groups})))
            self._run("drain", groups=groups)

    def _run(self, step: str, *, expected_code: int = 0, **arguments: Any) -> int:
        """Run a step of on_head.py, and return its exit code. Fail unless that is 0 or ``expected_code``."""
        name = " ".join(["raftlog", *arguments["arguments"]]) if step == "command" else step
        self._cluster.get()  # This raises if a later upgrade has taken over.
        print(f"on the head: {name}")
        code = self._head.run(step, **arguments)
        if code not in (0, expected_code):
            raise Failed(f"the step `{name}` has failed, for the reason above")
        return code


def run(setup: Setup, phase: str) -> None:
    """Run a phase, and start it again whenever a server has been unavailable."""
    while True:
        try:
            {"prepare": setup.prepare, "apply": setup.apply, "remove": setup.remove}[phase]()
        except Unavailable as error:
            print(f"{error}; trying again")
            time.sleep(5 * POLL_S)
        else:
            return


def main(phase: str) -> int:
    """Run a phase for the release that the files beside this program describe, and return the exit code."""
    folder = Path(__file__).parent
    release = Release.read(folder)
    # This Job runs in the new image, so it can check the values before any pod depends on them.
    check = partial(check_image, release.ray_version, release.major_version, folder / "options.yaml")
    try:
        kubernetes = Kubernetes()
        head = Head(kubernetes, release.name, f"http://{release.name}-head-svc:8265")
        run(Setup(release, kubernetes, head, check), phase)
    except (Failed, Rejected) as error:
        print(f"error: {error}")
        # Permissions that were granted a moment ago may not be in effect yet, so a rejection is retried.
        return EXIT_DO_NOT_RETRY if isinstance(error, Failed) else 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))

"""A deployment with two versions that was running at the shutdown, and a paused one. Both need Ray."""

from __future__ import annotations

import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from waiting import until

import raftlog
from tests.stored.fixture import CLUSTER, FOREVER, LAST_LEVEL_OF_1X, Manifest, send, values

LEVEL = 9
VERSIONS = {"running": (1, 2), "paused": (1,)}
"""The versions of each deployment. Its name is also that of its group and its sink."""
COMMAND = ("python", "stamp.py")
PROGRAM = """\
import os

import raftlog

name = os.environ["NAME"]
log = raftlog.connect("local")
log.process("lines", name, name, lambda record: record.value + b" by version {version}").wait()
"""


def deploy_versions(log: raftlog.Log, name: str) -> None:
    for version in VERSIONS[name]:
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "stamp.py").write_text(PROGRAM.format(version=version))
            runtime_env = {"env_vars": {"NAME": name}}
            raftlog.deploy(name, COMMAND, working_dir=folder, runtime_env=runtime_env, cluster=CLUSTER)


def write(log: raftlog.Log, manifest: Manifest) -> None:
    for topic in ("lines", *VERSIONS):
        log.create_topic(topic, config=FOREVER)
    with ThreadPoolExecutor() as threads:  # Each deploy takes half a minute.
        for deploying in [threads.submit(deploy_versions, log, name) for name in VERSIONS]:
            deploying.result()

    send(log, "lines", b"first")
    until("both have processed the record", lambda: all(values(log, name) for name in VERSIONS), every_s=0.5)
    raftlog.deployments(CLUSTER)["paused"].pause()


def check(log: raftlog.Log, manifest: Manifest) -> None:
    # Earlier releases import this module to write their fixtures, and may lack this class.
    from raftlog.deployment.on_ray.supervisor_client import SupervisorClient

    deployments = raftlog.deployments(CLUSTER)
    assert deployments.keys() == VERSIONS.keys()
    for name, numbers in VERSIONS.items():
        status = deployments[name].describe()
        assert status.version == numbers[-1]
        assert [(each.number, each.outcome, each.program.command) for each in status.versions] == [
            (number, "succeeded", COMMAND) for number in numbers
        ]
    # The upgrade from 1.x holds each deployment, because its stored code may use what has been removed.
    if manifest.level <= LAST_LEVEL_OF_1X:
        assert {each.describe().state for each in deployments.values()} == {"held"}
        assert SupervisorClient(CLUSTER).resume_held() == sorted(VERSIONS)
    assert deployments["running"].describe().state != "held"
    assert deployments["paused"].describe().state == "paused"

    send(log, "lines", b"second")
    for deployment in deployments.values():
        deployment.resume()
    for name, numbers in VERSIONS.items():
        until(f"{name} has continued", lambda name=name: len(values(log, name)) >= 2, every_s=0.5)
        assert values(log, name) == [
            b"%s by version %d" % (line, numbers[-1]) for line in (b"first", b"second")
        ]

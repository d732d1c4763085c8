"""An operator's steps on the test hosts: editing the clone, running ``ray up``, and following the manual."""

from __future__ import annotations

import json
import re
import shlex
import subprocess

from tests.kubernetes.rig.machines import until
from tests.machines.downloads import ROOT
from tests.machines.hosts import LAPTOP, attempt, boot, on, start
from tools.release.earlier import LAST_RELEASE

HEAD = 10
MACHINES = (HEAD, 11, 12)
RAY_UP = "cd raftlog && ray up --yes --log-style=pretty cluster.yaml"
CHECK = "python ~/raftlog-checkout/deploy/machines/listed.py check"


def set_up_hosts() -> None:
    """Boot three empty machines, and a laptop that has Ray and a clone of the working tree."""
    start()
    boot(*MACHINES)
    _set_up_laptop()


def _set_up_laptop() -> None:
    """Create a clone with the last release and the working tree, and install Ray and raftlog."""
    on(LAPTOP, "git config --global user.name test; git config --global user.email test@example.com")
    on(LAPTOP, "git init -q raftlog")
    _commit(subprocess.check_output(["git", "archive", LAST_RELEASE], cwd=ROOT))
    in_clone("git tag last-release")
    commit_working_tree()
    (install,) = re.findall(r"`(pip install .*)`", (ROOT / "cluster.yaml").read_text())
    on(LAPTOP, "python3 -m venv venv && echo 'PATH=~/venv/bin:$PATH' >> .bashrc")
    in_clone(f"{install} . --no-compile")


def commit_working_tree() -> None:
    pack = "git ls-files -zco --exclude-standard | tar -c --null --ignore-failed-read -T -"
    _commit(subprocess.check_output(pack, shell=True, cwd=ROOT))


def _commit(files: bytes) -> None:
    on(
        LAPTOP,
        "cd raftlog && rm -rf ./* && tar -x && git add -A && git commit -q --allow-empty -m update",
        given=files,
    )


def in_clone(command: str) -> str:
    return on(LAPTOP, f"cd raftlog && {command}")


def edit(path: str, old: str, new: str) -> None:
    """Replace some text in a file of the laptop's clone."""
    text = in_clone(f"cat {path}")
    assert old in text
    on(LAPTOP, f"cat > raftlog/{path}", given=text.replace(old, new).encode())


def enable_archive() -> None:
    in_clone("sed -i '/RAFTLOG_ARCHIVE/s/# - /- /' cluster.yaml")
    edit("cluster.yaml", "s3://bucket/folder", "file:///srv/archive")


def ray_up() -> str:
    return on(LAPTOP, RAY_UP)


def follow(heading: str, **placeholders: object) -> str:
    """Run the first block of commands below a heading of the runbook for ``ray up``, and return their output.

    The comment after each command says where it runs. Each question is answered with yes.
    """
    runbook = (ROOT / "docs/operate/machines.md").read_text()
    block = re.search(rf"(?ms)^#+ {re.escape(heading)}$.*?^```console\n(.*?)^```", runbook)[1]
    for name, value in placeholders.items():
        block = block.replace(name, str(value))
    output = ""
    for command, comment in (line.removeprefix("$ ").split(" # ") for line in block.splitlines()):
        if comment.startswith("on your computer"):
            output += in_clone(re.sub(r"^ray (up|down)", r"\g<0> --yes --log-style=pretty", command))
        else:
            assert comment.startswith("on the head"), comment
            output += on(HEAD, command)
    return output


def quoted_from(runbook, command):
    """Return a command, after asserting that the runbook has it. The topic "sales" stands for "orders"."""
    assert command.replace("sales", "orders") in (ROOT / f"docs/operate/{runbook}.md").read_text()
    return command


def numbers_in(topic, options=""):
    return sorted(map(int, on(HEAD, f"raftlog consume {topic} {options} --format %v 2> /dev/null").split()))


def brokers() -> dict[int, dict]:
    """Return the description of each broker that responds, by its host."""
    described = json.loads(on(HEAD, "raftlog status --json 2> /dev/null"))["cluster"]["brokers"]
    return {int(re.split("[.:]", each["address"])[3]): each for each in described if each["state"] != "lost"}


def of_brokers(field: str) -> dict[int, object]:
    return {host: each[field] for host, each in brokers().items()}


def wait_for_output(command: str, expected: str, host: int = HEAD) -> str:
    """Repeat a command until its output matches a pattern, and return that output."""
    output = ""

    def matches() -> bool:
        nonlocal output
        output = attempt(host, f"timeout 60 bash -c {shlex.quote(command)}").stdout
        return bool(re.search(expected, output))

    try:
        until(f"`{command}` says {expected!r}", matches, every_s=5)
    except AssertionError as error:
        error.add_note(output)
        raise
    return output


def wait_until_healthy() -> None:
    wait_for_output("raftlog health", "all is well")


def runs_ray(host: int) -> bool:
    return attempt(host, "pgrep -x raylet || pgrep -x gcs_server").returncode == 0


def environment_of_ray(host: int) -> dict[str, str]:
    """Return the variables with which the unit has started Ray on a host."""
    pairs = on(host, "cat /proc/$(pgrep --oldest --full 'bin/ra[y] start --block')/environ").split("\0")
    return dict(each.split("=", 1) for each in pairs if each)


def assert_clone_is_installed() -> None:
    """Assert that each machine's package has exactly the files of the laptop's clone."""
    digests = "find raftlog -type f ! -name '*.pyc' -exec sha256sum {} +"
    expected = set(in_clone(digests).splitlines())
    for host in MACHINES:
        assert set(on(host, f"cd raftlog-venv/lib/*/site-packages && {digests}").splitlines()) == expected

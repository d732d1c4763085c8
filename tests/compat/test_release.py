"""Tests ``make release`` in a scratch repository, without the steps that take hours."""

import email
import os
import re
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from tools.release.checkout import DEVELOPER_EXTRAS, ROOT, ReleaseError, project, version
from tools.release.description import repository_of, rewrite_links

VERSION = "99.0.0"
URL = "https://example.org/owner/raftlog"
SHORT_STEPS = """#!/bin/sh
echo "$1" >> ../steps
case "$1" in
  "$FAILING") exit 1 ;;
  installs) exec make packages ;;
esac
"""


@pytest.mark.parametrize("repository", [None, URL])
def test_the_description_for_a_package_index_has_no_dead_link(repository: str | None) -> None:
    readme = (ROOT / "README.md").read_text()
    text = rewrite_links(readme, repository, "v1.0.0")
    links = re.findall(r"\]\(([^)]*)\)", text)
    assert all(link.startswith("https://") for link in links)
    assert (f"{URL}/raw/v1.0.0/docs/images/cluster.svg" in links) is bool(repository)
    assert (f"{URL}/blob/v1.0.0/docs/start/install.md" in links) is bool(repository)
    assert re.findall("(?s)```.*?```", text) == re.findall("(?s)```.*?```", readme)


def test_only_a_repository_page_is_accepted_as_the_url() -> None:
    assert repository_of(f"{URL}.git") == URL
    for wrong in ("git@example.org:owner/name", "https://me:secret@example.org/name", 'https://a.org/b"c'):
        with pytest.raises(ReleaseError):
            repository_of(wrong)


def test_the_lowest_versions_of_all_extras_are_tried() -> None:
    (listed,) = re.findall(r"(?m)^USER_EXTRAS := (.*)$", (ROOT / "Makefile").read_text())
    assert {*listed.split(","), *DEVELOPER_EXTRAS} == set(project()["optional-dependencies"])


@pytest.mark.slow
@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="this is no clone")
def test_release_creates_a_tag_or_changes_nothing(tmp_path: Path) -> None:
    clone, stub, key = tmp_path / "clone", tmp_path / "make", tmp_path / "key"
    environment = os.environ | {"GIT_CONFIG_GLOBAL": os.devnull, "PYTHONPATH": str(clone)}

    def git(*arguments: str, folder: Path = clone) -> str:
        return subprocess.check_output(["git", *arguments], cwd=folder, env=environment, text=True)

    def release(*settings: str) -> subprocess.CompletedProcess[str]:
        (tmp_path / "steps").write_text("")
        command = [
            "make",
            "release",
            "READY=",
            f"BIN={Path(sys.executable).parent}",
            f"MAKE={stub}",
            *settings,
        ]
        return subprocess.run(
            command, cwd=clone, env=environment, capture_output=True, text=True, check=False
        )

    def step(name: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "tools.release", name]
        return subprocess.run(command, cwd=clone, env=environment, capture_output=True, text=True)

    for name in git("ls-files", folder=ROOT).splitlines():
        (clone / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, clone / name, follow_symlinks=False)
    (clone / "tests/compat/surface.py").write_text("")  # test_released_api.py tests this script.
    settings = clone / "pyproject.toml"
    settings.write_text(
        settings.read_text().replace(f'version = "{version()}"', f'version = "{VERSION}.dev0"')
    )
    (clone / "CHANGELOG.md").write_text(f"## {VERSION} (unreleased)\n")
    stub.write_text(SHORT_STEPS)
    stub.chmod(0o755)
    git("init", "--quiet")
    git("config", "user.name", "Somebody")
    git("config", "user.email", "somebody@example.org")
    assert "is a development version" in release().stderr
    settings.write_text(settings.read_text().replace(".dev0", ""))
    assert f"no heading '## {VERSION}'" in release().stderr
    (clone / "CHANGELOG.md").write_text(f"## {VERSION}\n")
    assert "commit these first" in release().stderr
    git("add", "--all")
    git("commit", "--quiet", "--message", "All")
    assert "the repository's page" in release("URL=example.org").stderr
    assert (tmp_path / "steps").read_text() == ""

    assert release("FAILING=installs").returncode
    assert "no packages" in step("tag").stderr
    assert release("FAILING=release-check").returncode
    assert git("tag") == ""
    (clone / "docs/notes.md").write_text("written meanwhile")
    assert "docs/notes.md" in step("tag").stderr
    git("add", "--all")
    git("commit", "--quiet", "--message", "Meanwhile")
    assert "has not tested" in step("tag").stderr
    assert step("check").returncode == 0
    git("tag", "v0.9.0")
    assert "add v0.9.0 to tools/release/earlier.py" in step("check").stderr
    git("tag", "--delete", "v0.9.0")

    done = release(f"URL={URL}")
    assert done.returncode == 0, done.stdout + done.stderr
    assert (tmp_path / "steps").read_text().split() == ["installs", "release-check"]
    assert "NOT signed" in done.stdout
    with zipfile.ZipFile(clone / "dist" / f"raftlog-{VERSION}-py3-none-any.whl") as wheel:
        metadata = email.message_from_bytes(wheel.read(f"raftlog-{VERSION}.dist-info/METADATA"))
    assert f"Source, {URL}" in metadata.get_all("Project-URL")
    assert "](docs/" not in metadata.get_payload()
    assert "already" in release().stderr

    if shutil.which("ssh-keygen") is None:
        pytest.skip("all but the signature has passed, which needs ssh-keygen")
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    git("config", "gpg.format", "ssh")
    git("tag", "--delete", f"v{VERSION}")
    git("config", "user.signingkey", f"{key}-that-is-gone")
    assert step("check").returncode == step("tag").returncode == 1
    assert git("tag") == ""
    git("config", "user.signingkey", str(key))
    assert "is signed" in step("tag").stdout
    git("tag", "--delete", f"v{VERSION}")
    assert step("check").returncode == 0
    for each in (clone / "dist").iterdir():
        each.touch()
    assert "is signed" in step("tag").stdout
    assert "BEGIN SSH SIGNATURE" in git("cat-file", "tag", f"v{VERSION}")

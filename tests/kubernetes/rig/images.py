"""Builds the container images with buildah, and imports them into containerd. No registry is involved.

The raftlog images come from the project's unchanged Dockerfile. Their base image, Redis and the pause
container are stand-ins that are built from ``files/images``.

Each build is cached under a digest of its inputs. After a change to raftlog's source, the Dockerfile runs on
an image that already has the dependencies, and the nodes import only the one small layer that results.
"""

from __future__ import annotations

import hashlib
import importlib.metadata
import io
import json
import re
import subprocess
import tarfile
import tempfile
import tomllib
from collections.abc import Sequence
from pathlib import Path

from tests.kubernetes.rig.cache import (
    CACHE,
    DEBIAN,
    FILES,
    PYTHON,
    PYTHON_VERSION,
    ROOT,
    RigError,
    locked,
    run,
    say,
)
from tools.release.earlier import LAST_RELEASE

RAY = importlib.metadata.version("ray")
VERSION = importlib.metadata.version("raftlog")
CURRENT = f"raftlog:{VERSION}"
OF_LAST_RELEASE = "raftlog:last-release"

_DOCKERFILE = "deploy/kuberay/Dockerfile"
_SOURCES = ("pyproject.toml", "README.md", "LICENSE", "raftlog", "deploy/pipeline.py", _DOCKERFILE)
_RECIPES = FILES / "images"
_STORAGE = CACHE / "buildah"
_LAYOUT = CACHE / "images"
"""The finished images, in the OCI image layout."""
_CERTIFICATES = "/etc/ssl/certs/ca-certificates.crt"
_REF_NAME = "org.opencontainers.image.ref.name"


def build() -> None:
    """Bring the images up to date with the working tree."""
    with locked("images"):
        debian = _build("debian", _RECIPES / "debian.Dockerfile", DEBIAN)
        base = _build(
            "ray",
            _RECIPES / "ray.Dockerfile",
            PYTHON,
            inputs=PYTHON_VERSION,
            base=debian,
            ray=RAY,
        )
        _export(_build_pause(), "pause:rig")
        _export(_build("redis", _RECIPES / "redis.Dockerfile", _RECIPES, base=debian), "redis:7.4")
        # Add the package extra "tables" to the Dockerfile's defaults, because one scenario writes a Delta
        # table.
        extras = re.search(r"ARG EXTRAS=(.+)", (ROOT / _DOCKERFILE).read_text())[1] + ",tables"
        _export(_build_working_tree(base, extras), CURRENT)
        _export(_build_last_release(), OF_LAST_RELEASE)
        _delete_unused_blobs()


def import_into(ctr: Sequence[object]) -> None:
    """Import the images that a containerd lacks, without the layers that it already has.

    Args:
        ctr: The command that runs ``ctr`` against that containerd.
    """
    ctr = [*ctr, "--namespace", "k8s.io"]
    with locked("images"), tempfile.TemporaryFile(dir=CACHE) as file:
        rows = [line.split() for line in run(*ctr, "images", "list").splitlines()]
        present = {(row[0], row[2]) for row in rows}
        images = [
            image | {"annotations": {"io.containerd.image.name": name}}
            for image in _exported()
            if (name := f"docker.io/library/{image['annotations'][_REF_NAME]}", image["digest"])
            not in present
        ]
        if not images:
            return
        missing = _blobs_of(images) - set(run(*ctr, "content", "list", "--quiet").split())
        with tarfile.open(fileobj=file, mode="w") as archive:
            index = json.dumps({"schemaVersion": 2, "manifests": images}).encode()
            entry = tarfile.TarInfo("index.json")
            entry.size = len(index)
            archive.addfile(entry, io.BytesIO(index))
            for path in [_LAYOUT / "oci-layout", *map(_blob, missing)]:
                archive.add(path, path.relative_to(_LAYOUT))
        file.seek(0)
        run(*ctr, "images", "import", "-", stdin=file)


def read_last_release(*paths: str) -> dict[str, bytes]:
    """Return the contents of the last release's files in ``paths``, by name."""
    command = ["git", "-C", ROOT, "archive", LAST_RELEASE, *paths]
    done = subprocess.run(command, capture_output=True, check=False)
    if done.returncode:
        raise RigError(f"The upgrade needs commit {LAST_RELEASE} in Git's history: {done.stderr.decode()}")
    with tarfile.open(fileobj=io.BytesIO(done.stdout)) as archive:
        return {entry.name: archive.extractfile(entry).read() for entry in archive if entry.isfile()}


def write_files(folder: Path, files: dict[str, bytes]) -> None:
    for path, content in files.items():
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_bytes(content)


def _read_working_tree() -> dict[str, bytes]:
    paths = [path for source in _SOURCES for path in (ROOT / source, *(ROOT / source).rglob("*"))]
    return {
        str(path.relative_to(ROOT)): path.read_bytes()
        for path in paths
        if path.is_file() and "__pycache__" not in path.parts
    }


def _build_pause() -> str:
    with tempfile.TemporaryDirectory() as context:
        run("gcc", "-static", "-o", Path(context, "pause"), _RECIPES / "pause.c")
        source = (_RECIPES / "pause.c").read_text()
        return _build("pause", _RECIPES / "pause.Dockerfile", Path(context), inputs=source)


def _build_last_release() -> str:
    """Build the last release on the dependencies of the working tree's image, and return the image."""
    files = read_last_release(*_SOURCES)
    (base,) = [image for image in _cached() if image.startswith("localhost/current-dependencies:")]
    with tempfile.TemporaryDirectory() as folder:
        write_files(Path(folder), files)
        return _build(f"release-{LAST_RELEASE}", Path(folder, _DOCKERFILE), Path(folder), base=base, ray=RAY)


def _build_working_tree(base: str, extras: str) -> str:
    """Run the project's Dockerfile on the working tree, and return the image."""
    files = _read_working_tree()
    project = tomllib.loads(files["pyproject.toml"].decode())["project"]
    requirements = project["dependencies"], project["optional-dependencies"]
    with tempfile.TemporaryDirectory() as folder:
        context = Path(folder)
        write_files(context, files)
        dockerfile = context / _DOCKERFILE
        options = {"ray": RAY, "extras": extras}
        first = _build("current-first-build", dockerfile, context, base=base, inputs=requirements, **options)
        dependencies = _build(
            "current-dependencies", _RECIPES / "dependencies.Dockerfile", context, base=first
        )
        return _build(
            "current", dockerfile, context, base=dependencies, inputs=sorted(files.items()), **options
        )


def _build(
    name: str,
    dockerfile: Path,
    context: Path,
    *,
    base: str = "",
    ray: str = "",
    extras: str = "",
    inputs: object = None,
) -> str:
    """Return the image for a Dockerfile, and build it unless it is cached.

    Args:
        name: The image's name in the cache, which keeps one image of each name.
        dockerfile: The instructions.
        context: The folder that COPY reads from.
        base: The image that replaces the one in the FROM line.
        ray: The value of the build argument RAY_VERSION.
        extras: The value of the build argument EXTRAS.
        inputs: Whatever in ``context`` should cause a new build when it changes.
    """
    instructions = [line for line in dockerfile.read_text().splitlines() if line and line[0] != "#"]
    instructions += [f"EXTRAS={extras}"] if extras else []
    digest = hashlib.sha256(repr((instructions, base, ray, inputs)).encode()).hexdigest()[:16]
    image = f"localhost/{name}:{digest}"
    cached = _cached()
    if image not in cached:
        say(f"building the image {name}")
        options = ["--from", base] if base else []
        options += ["--build-arg", f"RAY_VERSION={ray}"] if ray else []
        options += ["--build-arg", f"EXTRAS={extras}"] if extras else []
        # pip must trust the same certificate authorities as this machine, which may be behind a proxy.
        options += ["--volume", f"{_CERTIFICATES}:{_CERTIFICATES}:ro"]
        _buildah(
            "build", "--isolation=chroot", "--pull-never", *options, "-f", dockerfile, "-t", image, context
        )
        for outdated in cached:
            if outdated.startswith(f"localhost/{name}:"):
                _buildah("rmi", outdated)
    return image


def _cached() -> list[str]:
    return _buildah("images", "--format", "{{.Name}}:{{.Tag}}").split()


def _export(image: str, name: str) -> None:
    """Copy an image from buildah's storage to the layout, under the name by which pods refer to it."""
    # Without compression, skopeo recognizes the layers that the layout already has, and skips them.
    source = f"containers-storage:[overlay@{_STORAGE}/root+{_STORAGE}/run]{image}"
    options = ["--quiet", "--dest-oci-accept-uncompressed-layers"]
    run("unshare", "--mount", "skopeo", "copy", *options, source, f"oci:{_LAYOUT}:{name}")


def _buildah(*arguments: object) -> str:
    storage = ["--root", _STORAGE / "root", "--runroot", _STORAGE / "run", "--storage-driver=overlay"]
    # In a mount namespace of its own, buildah cannot leave any mount behind.
    return run("unshare", "--mount", "buildah", *storage, *arguments)


def _exported() -> list[dict]:
    """Return the descriptors of the layout's images, except those that a newer build has replaced."""
    images = json.loads((_LAYOUT / "index.json").read_text())["manifests"]
    return [image for image in images if _REF_NAME in image.get("annotations", {})]


def _blob(digest: str) -> Path:
    return _LAYOUT / "blobs" / digest.replace(":", "/")


def _blobs_of(images: Sequence[dict]) -> set[str]:
    digests = set()
    for image in images:
        manifest = json.loads(_blob(image["digest"]).read_text())
        digests |= {part["digest"] for part in (image, manifest["config"], *manifest["layers"])}
    return digests


def _delete_unused_blobs() -> None:
    images = _exported()
    (_LAYOUT / "index.json").write_text(json.dumps({"schemaVersion": 2, "manifests": images}))
    for path in set(_LAYOUT.glob("blobs/*/*")) - set(map(_blob, _blobs_of(images))):
        path.unlink()

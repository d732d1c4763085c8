"""Checks that this machine can run the rig, and installs the rig's programs in a cache folder.

Only this module and ``images.py`` use the network, to download packages. Deleting the cache folder while the
rig is down is always safe.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
FILES = Path(__file__).parent / "files"
_USER_CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
CACHE = Path(os.environ.get("RAFTLOG_KUBERNETES_CACHE") or _USER_CACHE / "raftlog" / "kubernetes").resolve()
CONDA = CACHE / "conda"
OPERATOR = CACHE / "bin" / "ray-operator"
CRDS = CACHE / "crds"
DEBIAN = CACHE / "rootfs"
PYTHON_VERSION = (ROOT / ".python-version").read_text().strip()
PYTHON = CACHE / f"python-{PYTHON_VERSION}"
KAFKA_CLIENT = CACHE / f"kafka-client-{PYTHON_VERSION}"
ARGO_CD = CACHE / "argo-cd"
ARGO_CD_CRDS = ARGO_CD / "crds"

CONDA_PACKAGES = {
    "kubernetes-server": "1.34.3",
    "kubernetes-client": "1.34.3",
    "kubernetes-helm": "4.2.0",
    "etcd": "3.4.16",
    "coredns": "1.8.4",
}
OPERATOR_MODULE = "github.com/ray-project/kuberay/ray-operator@v1.7.0"
# Argo CD renders charts with Helm 3. The package argocd-cli has the one binary of all of Argo CD's programs.
ARGO_CD_PACKAGES = {"argocd-cli": "3.4.3", "kubernetes-helm": "3.19.0", "redis-server": "7.4.7"}
_ARGO_CD_MODULE = f"github.com/argoproj/argo-cd/v3@v{ARGO_CD_PACKAGES['argocd-cli']}"
DEBIAN_PACKAGE_OF = {
    "buildah": "buildah",
    "conntrack": "conntrack",
    "containerd": "containerd",
    "debootstrap": "debootstrap",
    "gcc": "gcc",
    "ip": "iproute2",
    "iptables": "iptables",
    "nsenter": "util-linux",
    "openssl": "openssl",
    "runc": "runc",
    "skopeo": "skopeo",
    "/usr/lib/cni/ptp": "containernetworking-plugins",
}


class RigError(Exception):
    """The rig cannot run on this machine, or one of its commands has failed."""


def run(*command: object, wrapper: Sequence[str] = (), **options) -> str:
    """Run a command and return its output. If it fails, raise an error that includes all of its output.

    The words of ``wrapper`` precede the command, but are left out of the error.
    """
    words = [str(word) for word in command]
    done = subprocess.run([*wrapper, *words], capture_output=True, text=True, check=False, **options)
    if done.returncode:
        raise RigError(f"`{shlex.join(words)}` exited with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout


def say(message: str) -> None:
    print(message, file=sys.stderr, flush=True)


def check_machine() -> None:
    """Raise an error that says what is missing, unless this machine can run the rig."""
    if sys.platform != "linux" or os.geteuid() != 0:
        raise RigError("The Kubernetes rig needs Linux and root, because it creates namespaces and mounts.")
    missing = [package for program, package in DEBIAN_PACKAGE_OF.items() if not shutil.which(program)]
    if missing:
        raise RigError(
            "The Kubernetes rig needs programs that are not installed. On Debian 12, run:\n"
            f"    apt-get install --no-install-recommends {' '.join(missing)}"
        )
    try:
        run("unshare", "--net", "--pid", "--mount", "--uts", "--ipc", "--fork", "--mount-proc", "true")
    except RigError as error:
        raise RigError(
            "The Kubernetes rig cannot create namespaces here. Run it in a virtual machine or on a real one, "
            f"rather than in an unprivileged container. {error}"
        ) from None


@contextlib.contextmanager
def locked(name: str) -> Iterator[None]:
    """Wait until no other process does the work called ``name`` in the cache."""
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / f"{name}.lock").open("w") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            say(f"waiting for another process that is working on the {name}")
            fcntl.flock(file, fcntl.LOCK_EX)
        yield


def install_programs() -> None:
    """Install whatever the cache lacks."""
    with locked("programs"):
        _install_packages(CONDA, CONDA_PACKAGES, "Kubernetes and Helm")
        _install_operator()
        _install_argo_cd()
        if not DEBIAN.exists():
            packages = "wget,ca-certificates,procps,sudo,tzdata,netbase,redis-server"
            with creating(DEBIAN, "Debian's base system, for the images") as draft:
                run("debootstrap", "--variant=minbase", f"--include={packages}", "bookworm", draft)
        if not PYTHON.exists():
            with creating(PYTHON, f"Python {PYTHON_VERSION}, for the images") as draft:
                prefix = ["--relocate-prefix", "/home/ray/anaconda3"]
                # Without python-gil, micromamba may choose a free-threaded build, for which Ray has no wheel.
                _micromamba(draft, *prefix, f"python={PYTHON_VERSION}", "python-gil", "pip")
        if not KAFKA_CLIENT.exists():
            with creating(KAFKA_CLIENT, "the Kafka client") as draft:
                uv = Path(sys.executable).with_name("uv")
                options = ["--python", sys.executable, "--python-version", PYTHON_VERSION, "--target", draft]
                run(uv, "pip", "install", *options, "-c", ROOT / "constraints.txt", "confluent-kafka")


def _install_packages(prefix: Path, packages: dict[str, str], description: str) -> None:
    if not all(any(prefix.glob(f"conda-meta/{name}-{version}-*.json")) for name, version in packages.items()):
        say(f"installing {description} from conda-forge")
        shutil.rmtree(prefix, ignore_errors=True)
        _micromamba(prefix, *(f"{name}={version}" for name, version in packages.items()))


def _install_argo_cd() -> None:
    _install_packages(ARGO_CD, ARGO_CD_PACKAGES, "Argo CD")
    if not ARGO_CD_CRDS.exists():
        with creating(ARGO_CD_CRDS, "Argo CD's custom resource definitions") as draft:
            draft.mkdir()
            for definition in _download_module(_ARGO_CD_MODULE).glob("manifests/crds/*-crd.yaml"):
                shutil.copyfile(definition, draft / definition.name)


def _install_operator() -> None:
    """Build KubeRay's operator from its Go module, which also contains the custom resource definitions."""
    stamp = CRDS / "module.txt"
    if OPERATOR.exists() and stamp.exists() and stamp.read_text() == OPERATOR_MODULE:
        return
    if not shutil.which("go"):
        raise RigError("The Kubernetes rig needs Go to build KubeRay's operator, but `go` is not in PATH.")
    say("building KubeRay's operator, which takes several minutes")
    environment = os.environ | {"GOBIN": str(OPERATOR.parent), "CGO_ENABLED": "0"}
    run("go", "install", OPERATOR_MODULE, env=environment, cwd=CACHE)
    module = _download_module(OPERATOR_MODULE)
    shutil.rmtree(CRDS, ignore_errors=True)
    CRDS.mkdir()
    for definition in module.glob("config/crd/bases/*.yaml"):
        shutil.copyfile(definition, CRDS / definition.name)
    stamp.write_text(OPERATOR_MODULE)


def _download_module(module: str) -> Path:
    """Download a Go module, and return the folder with its files."""
    return Path(json.loads(run("go", "mod", "download", "-json", module, cwd=CACHE))["Dir"])


def _micromamba(prefix: Path, *arguments: str) -> None:
    if not shutil.which("micromamba"):
        raise RigError("The Kubernetes rig installs programs with `micromamba`, which is not in PATH.")
    run("micromamba", "create", "--yes", "--quiet", "--prefix", prefix, "-c", "conda-forge", *arguments)


@contextlib.contextmanager
def creating(folder: Path, description: str) -> Iterator[Path]:
    """Yield a temporary path, and rename it to ``folder`` on success, so that a partial download is never
    used.
    """
    say(f"installing {description}")
    draft = folder.with_suffix(".draft")
    shutil.rmtree(draft, ignore_errors=True)
    yield draft
    draft.rename(folder)

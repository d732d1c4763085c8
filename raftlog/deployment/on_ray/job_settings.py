"""Builds the entrypoint and the ``runtime_env`` with which a deployed program is submitted to Ray."""

import hashlib
import json
import math
import shlex
from collections.abc import Iterator, Mapping
from typing import Any, Final

from raftlog.deployment.decide import STOP_S
from raftlog.deployment.declaration import PREPARE_TIMEOUT_S, Package, Program

_FOLDER_VARIABLE: Final = "RAY_RUNTIME_ENV_CREATE_WORKING_DIR"
"""The environment variable with which an entry in a pip requirements list can refer to the job's working
directory.
"""

_LAUNCHER: Final = (
    "import os, shutil, sys; words = sys.argv[1:]; path = shutil.which(words[0]); "
    "line = open(path, 'rb').readline(4096).strip() if path else b''; "
    "python = os.path.realpath(os.fsdecode(line[2:])) if line.startswith(b'#!/') else None; "
    "words[:1] = [sys.executable, path] if python == os.path.realpath(sys.executable) else words[:1]; "
    "path or sys.exit('FileNotFoundError: no such command: ' + words[0]); os.execvp(words[0], words)"
)
"""A script that runs the user's command. A console script such as ``raftlog`` is run with the Python of the
job's environment instead of the node's Python.

Ray installs a job's packages into a virtual environment, which does not contain the node's console scripts.
The ``#!`` line of such a script names the node's Python, which cannot import the job's packages.
"""


def entrypoint_of(program: Program, runtime_env: Mapping[str, Any]) -> str:
    """Return the shell command with which Ray starts the program. It begins with ``exec``, so that the shell
    does not interpret the program's name as a keyword or an assignment.
    """
    has_packages = runtime_env.get("pip") or runtime_env.get("uv")
    launcher = ("python", "-I", "-c", _LAUNCHER) if has_packages else ()
    return f"exec {shlex.join([*launcher, *program.command])}"


def runtime_env_of(package: Package, variables: Mapping[str, str], timeout_s: float) -> dict[str, Any]:
    """Return a job's ``runtime_env``, without its working directory.

    Args:
        variables: The environment variables to add.
        timeout_s: The version's ``--timeout``, which also applies to installing its packages.
    """
    runtime_env: dict[str, Any] = json.loads(package.runtime_env)

    # Extend two of Ray's timeouts. By default, Ray sends SIGKILL three seconds after SIGTERM, and gives up
    # installing packages after ten minutes.
    stop_wait = {"RAY_JOB_STOP_WAIT_TIME_S": f"{STOP_S:.0f}"}
    runtime_env["env_vars"] = {**stop_wait, **(runtime_env.get("env_vars") or {}), **variables}

    config = runtime_env.get("config") or {}
    if timeout_s > PREPARE_TIMEOUT_S and 0 < config.get("setup_timeout_seconds", 1) < timeout_s:
        runtime_env["config"] = config | {"setup_timeout_seconds": math.ceil(timeout_s)}

    # Ray reuses an installed environment as long as the text of its package list is the same. If the list
    # refers to uploaded files, append a comment with the hash of the files, so that Ray reinstalls the
    # packages when the files change.
    for settings, packages in _package_lists(runtime_env):
        if package.files is not None and _FOLDER_VARIABLE in json.dumps(settings):
            packages.append(f"# folder {hashlib.sha256(package.files).hexdigest()}")
    return runtime_env


def _package_lists(runtime_env: Mapping[str, Any]) -> Iterator[tuple[object, list[str]]]:
    """Yield (settings, list of requirements) for each of pip, uv and conda's pip section in a
    ``runtime_env``.
    """
    for settings in (runtime_env.get("pip"), runtime_env.get("uv")):
        if isinstance(settings, dict | list):
            yield settings, settings["packages"] if isinstance(settings, dict) else settings
    conda = runtime_env.get("conda")
    for dependency in conda.get("dependencies", ()) if isinstance(conda, dict) else ():
        if isinstance(dependency, dict) and isinstance(dependency.get("pip"), list):
            yield dependency, dependency["pip"]

"""Validates the ``runtime_env`` of a deployment, and frees it of references to local files.

A deployment must start again when the deploying machine is long gone.
"""

import json
from collections.abc import Mapping
from typing import Any, NamedTuple

from ray.runtime_env import RuntimeEnv

from raftlog.errors import ConfigError
from raftlog.util.names import did_you_mean
from raftlog.util.visible import redact_error


class ResolvedRuntimeEnv(NamedTuple):
    """A runtime environment that can be stored."""

    encoded: bytes
    """The environment as JSON with sorted keys."""
    excludes: list[str]
    """The patterns of files to leave out of the working directory."""
    variables: list[str]
    """The names in ``env_vars``."""


def resolve_runtime_env(given: object) -> ResolvedRuntimeEnv:
    """Validate a runtime environment as Ray does, and read the files that ``pip``, ``uv`` or ``conda`` name.

    Raises:
        ConfigError: The environment is invalid, or needs a local folder.
    """
    if not isinstance(given, Mapping):
        raise ConfigError(f"runtime_env must be a mapping, got {type(given).__name__}")
    _check_fields(given)

    try:
        environment: dict[str, Any] = RuntimeEnv(**given).to_dict()
        excludes = environment.pop("excludes", None) or []
        for name in ("_ray_commit", "_inject_current_ray"):  # these describe the deploying machine
            environment.pop(name, None)
        encoded = json.dumps(environment, sort_keys=True).encode()
    except Exception as error:  # Ray's validators raise errors of several libraries
        raise ConfigError(f"runtime_env is not valid: {redact_error(error)}") from error
    return ResolvedRuntimeEnv(encoded, excludes, list(environment.get("env_vars") or ()))


def _check_fields(runtime_env: Mapping[Any, Any]) -> None:
    """Raise ConfigError for a misspelled field, and for one that needs local files."""
    if "working_dir" in runtime_env:
        raise ConfigError(
            "a deployment's runtime_env cannot have a working_dir",
            hint="pass the folder as working_dir (--working-dir) instead",
        )
    for name in map(str, runtime_env):  # Ray ignores unknown fields, because they could belong to a plugin
        if name not in RuntimeEnv.known_fields and (guess := did_you_mean(name, RuntimeEnv.known_fields)):
            raise ConfigError(f"runtime_env has the unknown field {name!r}{guess}")
    if not all(isinstance(module, str) and "://" in module for module in runtime_env.get("py_modules") or ()):
        raise ConfigError(
            "the py_modules of a deployment must be URLs, because local ones would not be stored",
            hint="move the modules into the deployed folder",
        )

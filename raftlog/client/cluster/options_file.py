"""Reads the options file, a YAML file that holds the lasting arguments of :func:`raftlog.start`.

This module imports neither Ray nor pydantic, because the readiness probe reads the file too.
"""

import os
from pathlib import Path
from typing import Any, Final

import msgspec

from raftlog.client.cluster.start_options import StartOptions
from raftlog.config.environment import Environment
from raftlog.errors import ConfigError
from raftlog.util.units import seconds_of

_FILE_BYTES_MAX: Final = 1 << 20


class _OptionsFile(msgspec.Struct, forbid_unknown_fields=True):
    """The keys of the file. Options for a single start, such as ``new`` or ``take_over``, are left out on
    purpose: every later start would repeat them.
    """

    cluster: str = "default"
    brokers: int | None = None
    data_dir: str | None = None
    brokers_per_node: int | None = None
    replace_after: float | str | None = None
    kafka_port: int | None = None
    archive: str | None = None
    label_selector: dict[str, str] | None = None
    broker_cpus: float | None = None
    broker_memory: int | str | None = None
    config: dict[str, Any] | None = None


def _read(path: Path) -> _OptionsFile:
    """Read and validate an options file, and make a relative ``data_dir`` absolute. Raise ConfigError on
    failure.
    """
    try:
        with path.open("rb") as file:
            text = file.read(_FILE_BYTES_MAX + 1)
    except OSError as error:
        raise ConfigError(f"cannot read the options file {path}: {error.strerror}") from error
    if len(text) > _FILE_BYTES_MAX:
        raise ConfigError(f"the options file {path} is larger than 1 MiB")

    try:
        # Decoding YAML needs PyYAML, which Ray requires. An empty file decodes to None.
        decoded = msgspec.yaml.decode(text, type=_OptionsFile | None)
    except msgspec.ValidationError as error:
        keys = ", ".join(_OptionsFile.__struct_fields__)
        raise ConfigError(
            f"the options file {path} is invalid: {error}",
            hint=f"its keys are {keys}; broker settings belong under config",
        ) from None
    except (msgspec.DecodeError, RecursionError) as error:
        raise ConfigError(f"the options file {path} is not valid YAML: {error}") from None

    options: _OptionsFile = decoded or _OptionsFile()
    # A relative path is relative to the file, not to the working directory.
    if options.data_dir and not options.data_dir.startswith(("~", "$")):
        options.data_dir = os.path.abspath(path.parent / options.data_dir)
    return options


def with_options_file(options: StartOptions) -> StartOptions:
    """Return the options, with those that the caller has not set taken from the options file.

    The file is ``options.options_file``, or else the one in RAFTLOG_OPTIONS. The variable is ignored for an
    ephemeral cluster and for a cluster that the file does not describe. In the result, ``options_file`` is
    the file that was used, or None.

    Raises:
        ConfigError: The file cannot be read, is invalid, or was passed for another cluster.
    """
    environment = Environment.read()
    is_explicit = options.options_file is not None
    configured_path = options.options_file if is_explicit else environment.options
    if configured_path is None or (options.ephemeral and not is_explicit):
        return options

    path = Path(configured_path).expanduser()
    file = _read(path)
    if file.cluster != options.name:
        if not is_explicit:
            return options
        raise ConfigError(
            f"the options file {path} describes cluster {file.cluster!r}, not {options.name!r}",
            hint="pass that name, or change the key `cluster` in the file",
        )

    return _fill_in_from_file(options, file, path, environment)


def _fill_in_from_file(
    options: StartOptions, file: _OptionsFile, path: Path, environment: Environment
) -> StartOptions:
    """Return the options, with the file's values wherever neither the caller nor the environment sets one."""
    values, config = _values_and_broker_settings(file)
    if environment.archive or options.move_archive:
        config.pop("archive", None)
    if environment.data_dir:
        values.pop("data_dir", None)

    changes = {
        name: value for name, value in values.items() if name != "cluster" and not options.is_set(name)
    }
    changes["config"] = config | _broker_settings(options.config)
    changes["options_file"] = path
    return msgspec.structs.replace(options, **changes)


def _values_and_broker_settings(file: _OptionsFile) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the start options that the file sets, and its broker settings."""
    values = {name: value for name, value in msgspec.structs.asdict(file).items() if value is not None}
    if file.replace_after is not None:
        values["replace_after"] = seconds_of(file.replace_after, "replace_after")
    config = _broker_settings(file.config)
    # These two can also be written as broker settings. Merge the two spellings, so that the caller's value
    # wins however either side has written it.
    config |= {name: values.pop(name) for name in ("kafka_port", "archive") if name in values}
    return values, config


def _broker_settings(config: object) -> dict[str, Any]:
    """Return the broker settings that were given, under raftlog's names for them."""
    from raftlog.config import BrokerConfig

    return BrokerConfig._given_in(config)


def configured_data_dir(cluster: str = "default") -> str | None:
    """Return the data directory that RAFTLOG_DATA_DIR or the file in RAFTLOG_OPTIONS names, or None.

    Raises:
        ConfigError: The options file cannot be read, or is invalid.
    """
    environment = Environment.read()
    if environment.data_dir is not None:
        return str(environment.data_dir)
    if environment.options is None:
        return None
    file = _read(environment.options.expanduser())
    return file.data_dir if file.cluster == cluster else None

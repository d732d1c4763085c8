"""Turns the ImportError for a missing optional package into an error that names the extra to install."""

from collections.abc import Iterator
from contextlib import contextmanager

from raftlog.errors import ConfigError


@contextmanager
def importing(function: str, extras: str) -> Iterator[None]:
    """Wrap the imports of a public function that requires the given extras, such as "data,tables".

    Raises:
        ConfigError: a package is missing. The message names all the extras, so that one command installs
            them.
    """
    try:
        yield
    except (ImportError, ConfigError) as error:
        missing = error if isinstance(error, ImportError) else error.__cause__
        if not isinstance(missing, ImportError) or (missing.name or "").partition(".")[0] == "raftlog":
            raise
        raise ConfigError(
            f"raftlog.{function} needs optional packages that are missing ({missing}): on every node, run "
            f"pip install 'raftlog[{extras}]'"
        ) from missing

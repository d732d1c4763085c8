"""Finds the right :class:`~raftlog.archive.bucket.Bucket` for a URL."""

from __future__ import annotations

from pathlib import Path
from typing import Final
from urllib.parse import unquote, urlsplit

from raftlog.archive.bucket import Bucket
from raftlog.archive.folder_bucket import FolderBucket
from raftlog.errors import ConfigError
from raftlog.telemetry.visible import has_password, shown_address

NO_ARCHIVE: Final = "none"
"""In place of a URL: the cluster has no archive."""
_STORES: Final = ("s3", "gs", "az")
_EXAMPLES: Final = "s3://bucket/folder, gs://bucket/folder, az://container/folder or file:///shared/folder"


def open_bucket(url: str, argument: str = "archive", private: bool = True, exists: bool = False) -> Bucket:
    """Return the folder at ``url``. Nothing is asked of the store yet. A URL that may have a secret is
    refused, so that of a bucket can be shown.

    Args:
        argument: what the caller has named ``url``, for messages.
        private: on a file system, only the owner may read what is written.
        exists: on a file system, the folder was made before, and is not made again.

    Raises:
        ConfigError: it is no URL of an archive, or a package is missing.
    """
    given = f"{argument}={shown_address(url)!r}"
    try:
        parts = urlsplit(url)
    except ValueError:  # which quotes a part of it
        raise ConfigError(f"{given} is no URL: it should be like {_EXAMPLES}") from None
    if parts.query or parts.fragment or "@" in parts.netloc or has_password(url):
        raise ConfigError(
            f"{given}: such a URL has no credentials and no parameters: they come from "
            "each node's environment, or from its role"
        )
    if parts.scheme == "file" and parts.netloc in ("", "localhost") and parts.path.strip("/"):
        return FolderBucket(Path(unquote(parts.path)), private, exists)
    if parts.scheme not in _STORES or not parts.netloc:
        raise ConfigError(f"{given} should be like {_EXAMPLES}")
    try:
        from raftlog.archive.object_store import ObjectStoreBucket
    except ImportError as error:
        raise ConfigError(
            f"{given} needs one more package on every node: pip install 'raftlog[archive]'"
        ) from error
    return ObjectStoreBucket(url)

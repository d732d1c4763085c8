"""Picks the :class:`~raftlog.archive.bucket.Bucket` implementation for a URL."""

from pathlib import Path
from typing import Final
from urllib.parse import unquote, urlsplit

from raftlog.archive.bucket import Bucket
from raftlog.archive.folder_bucket import FolderBucket
from raftlog.errors import ConfigError
from raftlog.util.visible import has_password, redact_address

NO_ARCHIVE: Final = "none"
"""Used in place of a URL to say that the cluster has no archive."""
_STORES: Final = ("s3", "gs", "az")
_EXAMPLES: Final = "s3://bucket/folder, gs://bucket/folder, az://container/folder or file:///shared/folder"


def open_bucket(url: str, argument: str = "archive", private: bool = True, exists: bool = False) -> Bucket:
    """Return a Bucket for the folder at ``url``, without contacting the store.

    A URL that may contain a secret is rejected, so a bucket's URL is always safe to display.

    Args:
        argument: The name under which the user passed ``url``, for use in error messages.
        private: If True, only the owner may read the files. Applies only to ``file://`` URLs.
        exists: If True, the folder was created earlier and is not recreated. Applies only to ``file://``
            URLs.

    Raises:
        ConfigError: The URL is not a valid archive URL, or a required package is not installed.
    """
    shown_argument = f"{argument}={redact_address(url)!r}"
    try:
        parts = urlsplit(url)
    except ValueError:  # Do not chain this error: it quotes part of the URL, which may be secret.
        raise ConfigError(f"{shown_argument} is not a valid URL: expected {_EXAMPLES}") from None
    if parts.query or parts.fragment or "@" in parts.netloc or has_password(url):
        raise ConfigError(
            f"{shown_argument}: an archive URL must not contain credentials or query parameters; remove "
            "them, and provide them through each node's environment or role"
        )

    if parts.scheme == "file" and parts.netloc in ("", "localhost") and parts.path.strip("/"):
        return FolderBucket(Path(unquote(parts.path)), private, exists)
    if parts.scheme not in _STORES or not parts.netloc:
        raise ConfigError(f"{shown_argument} is not a supported archive URL: expected {_EXAMPLES}")

    try:
        from raftlog.archive.object_store import ObjectStoreBucket
    except ImportError as error:
        raise ConfigError(
            f"{shown_argument} requires an extra package on every node: pip install 'raftlog[archive]'"
        ) from error
    return ObjectStoreBucket(url)


def open_cluster_folder(url: str, cluster: str) -> Bucket:
    """Return the folder of the cluster with this name, in the archive at ``url``. See :func:`open_bucket`."""
    return open_bucket(f"{str(url).rstrip('/')}/{cluster}")

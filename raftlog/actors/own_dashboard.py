"""Keeps the deployment supervisor from managing the jobs of another Ray cluster."""

from __future__ import annotations

import os


def forget_other_clusters() -> None:
    """Remove the variables that Ray's Jobs client prefers to the address that it is given.

    The head inherits them from the shell that starts it, where they may name a production cluster. Only call
    this in the supervisor's own process.
    """
    for name in ("RAY_API_SERVER_ADDRESS", "RAY_ADDRESS"):
        os.environ.pop(name, None)

"""Keeps the deployment supervisor from managing the jobs of another Ray cluster."""

import os


def forget_other_clusters() -> None:
    """Remove the environment variables that override the address given to Ray's Jobs client.

    Ray's head node inherits these variables from the shell that starts it, so they may point to another Ray
    cluster, such as a production one. Call this only in the deployment supervisor's own process.
    """
    for name in ("RAY_API_SERVER_ADDRESS", "RAY_ADDRESS"):
        os.environ.pop(name, None)

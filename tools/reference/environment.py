"""Generates the reference page for environment variables."""

from typing import Final

from raftlog.config.environment import Environment
from raftlog.kafka.setting_texts import docstrings
from tools.reference.markdown import inline, joined, sentence, table

_OWN: Final = {
    "RAFTLOG_NEW_PASSWORD": "The password that `raftlog users add` and `raftlog users passwd` set, "
    "so that they do not prompt for one.",
    "RAFTLOG_DEPLOYMENT": "Set by raftlog in a [deployed program](../process/deployments.md), whose loops "
    "then wait at the gate. Do not set it yourself.",
    "_RAFTLOG_WORKER_HISTORY": "Set by `raftlog work` when it replaces its own process.",
    "_RAFTLOG_COMPLETE": "Set by the shell during tab completion. While it is set, `raftlog` does not prompt "
    "for a password.",
}
"""Descriptions of the raftlog variables that are not fields of ``Environment``."""
_FOREIGN: Final = {
    ("RAY_ADDRESS",): "The Ray cluster to connect to.",
    ("RAY_API_SERVER_ADDRESS",): "The deployment supervisor ignores this variable and `RAY_ADDRESS`, and "
    "always uses the dashboard of its own Ray cluster.",
    ("RAY_memory_usage_threshold",): "The share of a node's memory at which Ray kills workers. raftlog "
    "[restarts a leaking deployment](../process/deployments.md#restarts-and-failures) before that.",
    ("RAY_gcs_rpc_server_reconnect_timeout_s",): "How long a process outlives Ray's head. `raftlog console` "
    "and `raftlog status --watch` raise it for themselves, so that they keep running during an outage.",
    ("RAY_ENABLE_UV_RUN_RUNTIME_ENV",): "Whether Ray starts the workers of a program [under `uv run`]"
    "(../start/install.md#uv) with uv too. Unless you set it, raftlog turns that off for its own local Ray, "
    "and for commands that launch nothing.",
    ("RAY_USE_TLS",): "Whether Ray's own connections use TLS. If they do, raftlog skips its check that the "
    "program listening on Ray's port is really Ray.",
    (
        "RAY_AUTH_TOKEN",
        "RAY_AUTH_TOKEN_PATH",
    ): "Ray's authentication token, or the path of the file that contains it. `raftlog` commands encrypt "
    "their cached copy of the cluster's secret with this token.",
    ("RAY_TMPDIR", "TMPDIR"): "The directory in which `raftlog` commands look for the address of this "
    "machine's Ray cluster.",
    (
        "KUBERAY_GEN_RAY_START_CMD",
        "RAY_CLUSTER_NAME",
        "RAY_CLUSTER_NAMESPACE",
    ): "KubeRay sets these. The metadata actor uses them to detect the autoscaler, and to read the minimum "
    "size of each worker group from the RayCluster object.",
    (
        "KUBERNETES_SERVICE_HOST",
        "RAY_CLOUD_INSTANCE_ID",
        "RAY_NODE_TYPE_NAME",
    ): "Kubernetes and KubeRay set these. A broker reads its pod and worker group from them, which "
    "`raftlog status` shows.",
    ("AWS_ALLOW_HTTP", "AWS_UNSIGNED_PAYLOAD"): "The first allows connections to an S3 store without TLS. "
    "The second leaves the body of each request out of its signature. The object store's client library also "
    "reads other variables, such as those for credentials.",
    ("BROWSER", "DISPLAY", "WAYLAND_DISPLAY"): "If any of these is set, `raftlog console` opens a browser.",
    ("NO_COLOR",): "If this is set, `raftlog` commands print no colours.",
}


def page() -> str:
    own = []
    for field, text in docstrings(Environment).items():
        name, _, what = text.partition(": ")
        default = getattr(Environment(), field)
        own.append(
            [f"`{name}`", sentence(inline(what)) + ("" if default is None else f" Default: `{default}`.")]
        )
    own += [[f"`{name}`", text] for name, text in _OWN.items()]
    foreign = ([", ".join(f"`{name}`" for name in names), text] for names, text in _FOREIGN.items())
    head = ["variable", "meaning"]
    return joined(
        [
            "# Environment variables",
            "raftlog reads the following environment variables. A function argument or a command-line option "
            "takes precedence over the corresponding variable. An empty variable is treated as not set.",
            table(head, own),
            "## Variables of other programs that raftlog reads",
            table(head, foreign),
        ]
    )

"""Generates the reference page for environment variables."""

from __future__ import annotations

from typing import Final

from raftlog.environment import Environment
from raftlog.kafka.setting_texts import docstrings
from tools.reference.markdown import inline, joined, sentence, table

_OWN: Final = {
    "RAFTLOG_NEW_PASSWORD": "The password that `raftlog users add` and `raftlog users passwd` set, "
    "instead of asking for it.",
    "_RAFTLOG_COMPLETE": "A shell sets it while it completes a command, which then asks for no password.",
}
"""Descriptions of the raftlog variables that are not fields of ``Environment``."""
_FOREIGN: Final = {
    ("RAY_ADDRESS",): "The Ray cluster to connect to.",
    ("RAY_USE_TLS",): "Whether Ray's own connections use TLS. raftlog then does not greet Ray's port to see "
    "whether it answers.",
    (
        "RAY_AUTH_TOKEN",
        "RAY_AUTH_TOKEN_PATH",
    ): "Ray's token, or its file. What commands remember of a cluster holds only for the same token.",
    ("RAY_TMPDIR", "TMPDIR"): "Where commands look for the address of this machine's Ray cluster.",
    (
        "KUBERAY_GEN_RAY_START_CMD",
        "RAY_CLUSTER_NAME",
        "RAY_CLUSTER_NAMESPACE",
    ): "KubeRay sets these. The metadata actor uses them to detect the autoscaler, and to read the minimum "
    "size of each worker group from the RayCluster object.",
    ("AWS_ALLOW_HTTP", "AWS_UNSIGNED_PAYLOAD"): "Whether an S3 store may be reached without TLS, and whether "
    "requests leave their content unsigned. The store's client reads further variables, such as credentials.",
    ("BROWSER", "DISPLAY", "WAYLAND_DISPLAY"): "With one of them, `raftlog console` opens a browser.",
    ("NO_COLOR",): "Commands print no colours.",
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
            "Arguments and options override them. An empty one counts as not set.",
            table(head, own),
            "## Variables of other programs that raftlog reads",
            table(head, foreign),
        ]
    )

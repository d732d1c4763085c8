"""Runs a client as a process, which exits on SIGTERM.

The clients' behaviour is defined by functions in :mod:`plain_clients`, :mod:`transaction_clients`,
:mod:`keyed_clients` and :mod:`kafka_clients`.
"""

import _thread
import importlib
import os
import signal
import threading
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import raftlog
from raftlog import Log
from raftlog.client.cluster.cluster_client import Bootstrap
from tests.published.history import History


@dataclass(frozen=True)
class Client:
    """The context that is passed to a *role*, the function that a client process runs."""

    name: str
    log: Log
    history: History
    over: threading.Event
    """Set when the client should stop."""


Access = Bootstrap | Mapping[str, str]
"""Either the connection details with the cluster's secret, or the arguments of :func:`raftlog.connect` for a
user.
"""


def main(role: str, name: str, history: Path, access: Access, arguments: Mapping[str, Any]) -> int:
    """Run a role, which is given as ``MODULE.FUNCTION``. The module is either in this package or fully
    qualified.
    """
    module, function = role.rsplit(".", 1)
    play = getattr(
        importlib.import_module(module if "." in module else f"tests.published.{module}"), function
    )
    over = threading.Event()
    # Set the event on another thread. Setting it in the handler would deadlock if the signal arrived while
    # the main thread held the event's lock.
    signal.signal(signal.SIGTERM, lambda *_: _thread.start_new_thread(over.set, ()))
    log = Log(access) if isinstance(access, Bootstrap) else raftlog.connect(**access)  # type: ignore[arg-type]
    play(Client(name, log, History(history), over), **arguments)
    os._exit(0)  # Drop the connections abruptly, as a killed program does.

"""Runs a client as a process, which exits on SIGTERM.

The clients' behaviour is defined by functions in :mod:`plain_clients`, :mod:`transaction_clients`,
:mod:`keyed_clients` and :mod:`kafka_clients`.
"""

from __future__ import annotations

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
from raftlog.client.cluster.cluster_client import Bootstrap
from raftlog.client.log import Log
from tests.published.history import History


@dataclass(frozen=True)
class Client:
    """What each role gets."""

    name: str
    log: Log
    history: History
    over: threading.Event
    """Set when it should end."""


Access = Bootstrap | Mapping[str, str]
"""How a program that knows the cluster's secret reaches it; or for a user, what
:func:`raftlog.connect` takes."""


def main(role: str, name: str, history: Path, access: Access, arguments: Mapping[str, Any]) -> int:
    """Play a role: ``MODULE.FUNCTION`` of this package, or of another one with its full name."""
    module, function = role.rsplit(".", 1)
    play = getattr(
        importlib.import_module(module if "." in module else f"tests.published.{module}"), function
    )
    over = threading.Event()
    # On another thread: the signal may come while the role is in a call of the event, which holds its lock.
    signal.signal(signal.SIGTERM, lambda *_: _thread.start_new_thread(over.set, ()))
    log = Log(access) if isinstance(access, Bootstrap) else raftlog.connect(**access)  # type: ignore[arg-type]
    play(Client(name, log, History(history), over), **arguments)
    os._exit(0)  # its connections end as those of a program that is killed

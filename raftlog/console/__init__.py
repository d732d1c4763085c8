"""The console: a web UI that shows what is in a cluster and which groups are behind.

``raftlog console`` and ``raftlog.console(log)`` start the console. It is an ordinary client with a small web
server on the loopback interface. The browser loads plain ES modules and CSS from ``static/``. There is no
build step, so a change takes effect when the page is reloaded.

To add a page called "Greetings":

1. Write ``greetings.py``, which serves the page's API, and add it to ``server.PAGES``::

       routes = web.RouteTableDef()

       @routes.get("/api/greetings/{topic}")
       async def greetings(request: web.Request) -> web.Response:
           site = request.app[SITE]
           return answer(await site.log.describe_topic(request.match_info["topic"]))

   ``site.log`` is a :class:`raftlog.aio.Log`. A RaftlogError becomes an error response with the error's
   message. Data that many pages need is cached in ``site.sampler.latest``, and reading it puts no load on the
   brokers. Without ``--write``, only GET requests and the plans (previews) of actions are allowed.

2. Write ``static/pages/greetings.js``, and add it to ``static/routes.js``::

       import { h } from "../dom.js";

       export function open(view) {
         view.live(async () => {
           const topic = await view.get("greetings/" + encodeURIComponent(view.params.topic));
           view.show(h("h1", {}, topic.name), h("p", {}, topic.partitions.length));
         });
       }

   ``view.live`` calls the function immediately, and then every two seconds while the page is visible.
   ``view.show`` updates only the elements that differ, which preserves focus and selection. ``h`` inserts
   strings as text, never as markup. ``static/view.js`` describes the rest.

3. Add the module to the console's import layers in ``pyproject.toml``, and test it in ``tests/console`` with
   the ``browser`` fixture. For an example, see commit fc09ce0, which adds three pages.

To let a page change the cluster, write an action in ``actions/``, add it to ``ACTIONS`` in
``action_routes.py``, and open its dialog with ``act`` from ``static/action.js``.
``tests/console/browser/test_changing_cluster.py`` changes the cluster while that dialog is open.
``tests/console/test_actions.py`` runs both the action and its equivalent shell command, and compares their
effects.

The modules form layers, and each imports only from the layers below it. From top to bottom: ``server``; the
pages, ``action_routes`` and ``guard``; ``actions``; helpers shared by pages, such as ``listing`` and
``site``; ``commands`` and ``sampler``; ``deployment_watcher``; ``response_cache`` and ``series``. The
``records`` page reads with ``record_scan`` and ``record_follow``, which use ``record_rows`` to turn batches
into rows.
"""

from __future__ import annotations

import sys
from importlib.util import find_spec
from types import ModuleType
from typing import TYPE_CHECKING

from raftlog.errors import ConfigError

if TYPE_CHECKING:
    from raftlog import Log, aio
    from raftlog.console.server import Console


def start(
    log: Log | aio.Log | None = None, port: int = 0, open_browser: bool = False, write: bool = False
) -> Console:
    """Start the web console in a background thread. Call this function as ``raftlog.console(log)``.

    Args:
        log: The cluster to show. Defaults to the cluster that :func:`raftlog.connect` finds. The console
            opens its own connections, with the same permissions as ``log``.
        port: The port to listen on, on the loopback interface. Pass 0 to use any free port.
        open_browser: Whether to open the console in this machine's browser.
        write: Whether the console may change topics, records, tasks, offsets, transactions, users,
            permissions and quotas.

    Returns:
        A handle with ``url`` and ``close()``. The URL contains a secret token, and the console rejects API
        requests that do not have it.

    Raises:
        ConfigError: The port is in use, or the extra ``raftlog[console]`` is not installed.
        NotRunning, ConnectionLost: ``log`` is None and no cluster was found.
    """
    if find_spec("aiohttp") is None:
        raise ConfigError(
            "the console requires aiohttp, which is not installed: pip install 'raftlog[console]'"
        )
    import raftlog
    from raftlog.console.server import Console

    console = Console(raftlog.connect() if log is None else log, port, write)
    if open_browser:
        console.open_browser()
    return console


class _CallablePackage(ModuleType):
    """Makes this package callable.

    Users call ``raftlog.console`` as a function, but importing the package binds that name to the module.
    """

    def __call__(
        self,
        log: Log | aio.Log | None = None,
        port: int = 0,
        open_browser: bool = False,
        write: bool = False,
    ) -> Console:
        """Start the console. See :func:`start`."""
        return start(log, port, open_browser, write)


sys.modules[__name__].__class__ = _CallablePackage

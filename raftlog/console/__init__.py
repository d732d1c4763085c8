"""The console: a page in the browser that shows what is in a cluster, and who is behind.

``raftlog console`` and ``raftlog.console(log)`` start it. It is an ordinary client with a small web server
on the loopback interface. The browser gets plain ES modules and CSS from ``static/``. There is no build
step: a change shows when the page is loaded again.

To add a page "Greetings":

1. Write ``greetings.py``, which answers the page's questions, and name it in ``server.PAGES``::

       routes = web.RouteTableDef()

       @routes.get("/api/greetings/{topic}")
       async def greetings(request: web.Request) -> web.Response:
           site = request.app[SITE]
           return answer(await site.log.describe_topic(request.match_info["topic"]))

   ``site.log`` is a :class:`raftlog.aio.Log`. A RaftlogError becomes an answer with its message. What many
   pages ask for is in ``site.sampler.latest``, which costs the brokers nothing. Only GET and the plans
   of actions work without ``--write``.

2. Write ``static/pages/greetings.js``, and name it in ``static/routes.js``::

       import { h } from "../dom.js";

       export function open(view) {
         view.live(async () => {
           const topic = await view.get("greetings/" + encodeURIComponent(view.params.topic));
           view.show(h("h1", {}, topic.name), h("p", {}, topic.partitions.length));
         });
       }

   ``view.live`` calls the function at once and every two seconds while the page can be seen. ``view.show``
   changes only what differs, so focus and selection stay. ``h`` writes strings as text and never as markup.
   ``static/view.js`` describes the rest.

3. Name the module in the console's layers in ``pyproject.toml``, and test it in ``tests/console`` with the
   fixture ``browser``. Commit fc09ce0 adds three pages.

To let a page change something, write an action in ``actions/``, name it in ``acting.ACTIONS``, and open its
dialog with ``act`` of ``static/action.js``. ``tests/console/test_actions.py`` runs its command in a shell,
and compares what both have done.

In this package, imports run downwards: ``server``; the pages, ``acting`` and ``guard``; ``actions``; what
pages share, such as ``listing`` and ``site``; ``answers``, ``commands`` and ``sampler``; ``series``. The page
``records`` reads with ``record_scan`` and ``record_follow``, which show what ``record_rows`` makes of a
batch.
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
    """Serve the console in the background: ``raftlog.console(log)``.

    Args:
        log: the cluster. None: the one that :func:`raftlog.connect` finds. The console has connections of its
            own, with the same permissions.
        port: of the loopback interface; 0: any free one.
        open_browser: also open the page in this machine's browser.
        write: let the page change things: topics, records, tasks, offsets, transactions and who may do what.

    Returns:
        A handle with ``url`` and ``close()``. The URL contains a token, without which the console answers
        nobody.

    Raises:
        ConfigError: the port is taken, or the extra ``raftlog[console]`` is not installed.
        NotRunning, ConnectionLost: ``log`` is None, and there is no cluster.
    """
    if find_spec("aiohttp") is None:
        raise ConfigError("the console needs one more package: pip install 'raftlog[console]'")
    import raftlog
    from raftlog.console.server import Console

    console = Console(raftlog.connect() if log is None else log, port, write)
    if open_browser:
        console.open_browser()
    return console


class _CallablePackage(ModuleType):
    """``raftlog.console`` is a function for users, and Python puts the package in its place."""

    def __call__(
        self,
        log: Log | aio.Log | None = None,
        port: int = 0,
        open_browser: bool = False,
        write: bool = False,
    ) -> Console:
        """See :func:`start`."""
        return start(log, port, open_browser, write)


sys.modules[__name__].__class__ = _CallablePackage

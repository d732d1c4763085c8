"""The console's web server, which runs its own event loop in a background thread."""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import html
import os
import secrets
import socket
import sys
import tempfile
import threading
import webbrowser
from collections.abc import AsyncIterator
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Final, Self

from aiohttp import web

from raftlog import aio
from raftlog.api.extension import wait_within
from raftlog.client.admin.deployment_reader import reader_for
from raftlog.console import (
    access,
    action_routes,
    archive,
    brokers,
    deployments,
    groups,
    overview,
    queues,
    records,
    tasks,
    topics,
    transactions,
)
from raftlog.console.actions.shown_plans import ShownPlans
from raftlog.console.deployment_watcher import DeploymentWatcher
from raftlog.console.guard import add_headers, guard
from raftlog.console.sampler import Sampler
from raftlog.console.site import SITE, Site
from raftlog.errors import ConfigError

if TYPE_CHECKING:
    from raftlog import Log

PAGES: Final = (
    overview,
    brokers,
    topics,
    records,
    groups,
    queues,
    tasks,
    transactions,
    access,
    archive,
    action_routes,
)
"""The modules that serve the API of the pages. Each module defines ``routes``.

``deployments`` is not listed, because only some consoles serve it.
"""
STATIC: Final = Path(__file__).parent / "static"
LOOPBACK: Final = "127.0.0.1"
CLOSE_TIMEOUT_S: Final = 5.0
_REDIRECT_FILE_LIFETIME_S: Final = 60.0
"""How long to keep the temporary HTML file that redirects the browser to the console. The browser must start
within this time.
"""
_SHUTDOWN_TIMEOUT_S: Final = 0.2
"""How long ``close()`` waits for responses that are still being sent."""


class Console:
    """A running web console. Create one with ``raftlog.console(log)``.

    Args:
        log: The cluster to show.
        port: The port to listen on, on the loopback interface. Pass 0 to use any free port.
        write: Whether the console may change the cluster.

    Raises:
        ConfigError: The port is in use.
    """

    def __init__(self, log: Log | aio.Log, port: int = 0, write: bool = False) -> None:
        # The server runs on its own event loop, so it needs its own handle of the cluster.
        self._log = aio.Log(log.bootstrap)
        self._may_write = write
        self._token = secrets.token_urlsafe(24)
        self._socket = _listen(port)
        self.port: int = self._socket.getsockname()[1]
        """The port on which the console listens."""
        self._redirect_file: Path | None = None
        """The temporary HTML file that redirects the browser to the console's URL."""

        self._loop: asyncio.AbstractEventLoop | None = None
        self._closing: asyncio.Event | None = None
        self._started_event = threading.Event()
        self._ended_event = threading.Event()

        self._thread = threading.Thread(target=self._run, name="raftlog-console", daemon=True)
        self._thread.start()
        self._started_event.wait()
        atexit.register(self.close)

    @property
    def url(self) -> str:
        """The URL to open in a browser on this machine.

        Keep the URL secret: it contains the token that gives access to the cluster's data.
        """
        return self.page("/")

    def page(self, path: str) -> str:
        """Return the URL of the page at ``path``, such as "/topics". The URL includes the token."""
        return f"http://{LOOPBACK}:{self.port}{path}#token={self._token}"

    def open_browser(self) -> bool:
        """Open the console in this machine's browser. Return False if no graphical browser could be
        started.
        """
        has_display = sys.platform in ("darwin", "win32") or bool(
            os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY") or os.environ.get("BROWSER")
        )
        if not has_display:  # ``webbrowser`` might otherwise start a text browser in the terminal
            return False

        self._redirect_file = _write_redirect_file(self.url)
        cleanup_timer = threading.Timer(_REDIRECT_FILE_LIFETIME_S, self._remove_redirect_file)
        cleanup_timer.daemon = True
        cleanup_timer.start()
        return webbrowser.open(self._redirect_file.as_uri())

    def _remove_redirect_file(self) -> None:
        if self._redirect_file is not None:
            self._redirect_file.unlink(missing_ok=True)

    def wait(self) -> None:
        """Wait until the console is closed."""
        wait_within(self._ended_event.wait, None)

    def close(self) -> None:
        """Stop the server. Calling this method again has no effect."""
        atexit.unregister(self.close)
        self._remove_redirect_file()
        if self._loop is not None and self._closing is not None:
            with contextlib.suppress(RuntimeError):  # the server's event loop is already closed
                self._loop.call_soon_threadsafe(self._closing.set)
        self._thread.join(CLOSE_TIMEOUT_S)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def __repr__(self) -> str:
        # Leave out the token, because notebooks display and save this string.
        return f"<raftlog console of cluster {self._log.name!r} at port {self.port}>"

    # -- its thread ------------------------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            asyncio.run(self._serve())
        finally:
            self._ended_event.set()
            self._started_event.set()

    async def _serve(self) -> None:
        """Run the web server on this thread's event loop, until ``close`` is called."""
        self._loop = asyncio.get_running_loop()
        self._closing = asyncio.Event()
        runner = web.AppRunner(
            make_app(self._log, self._token, self._may_write),
            access_log=None,
            handle_signals=False,
            shutdown_timeout=_SHUTDOWN_TIMEOUT_S,
        )
        await runner.setup()
        try:
            await web.SockSite(runner, self._socket).start()
            # The constructor waits for this event.
            self._started_event.set()
            await self._closing.wait()
        finally:
            await runner.cleanup()


def make_app(log: aio.Log, token: str, may_write: bool) -> web.Application:
    """Create the web application. The application closes ``log`` when it shuts down."""
    app = web.Application(middlewares=[guard(token)], client_max_size=action_routes.BODY_BYTES_MAX)
    app.on_response_prepare.append(add_headers)

    reader = reader_for(log.bootstrap)
    watcher = None if reader is None else DeploymentWatcher(reader, log.name)
    app[SITE] = Site(log, Sampler(log, watcher), may_write, watcher)
    app[action_routes.PLANS] = ShownPlans(app[SITE])
    app.cleanup_ctx.append(_keep_sampling)
    app.on_shutdown.append(_cancel_streams)

    for page in PAGES:
        app.add_routes(page.routes)
    if watcher is not None:
        app.add_routes(deployments.routes)
    app.router.add_static("/static", STATIC)
    app.router.add_get("/{page:(?!api/).*}", _serve_index)
    return app


async def _serve_index(_: web.Request) -> web.FileResponse:
    """Serve ``index.html`` for every page. Its script chooses what to show from the URL."""
    return web.FileResponse(STATIC / "index.html")


async def _cancel_streams(app: web.Application) -> None:
    for task in app[SITE].streams:
        if task is not None:
            task.cancel()


async def _keep_sampling(app: web.Application) -> AsyncIterator[None]:
    site = app[SITE]
    task = asyncio.get_running_loop().create_task(site.sampler.run())
    yield
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    await site.log.close()


def _write_redirect_file(url: str) -> Path:
    """Write an HTML file that redirects to ``url`` and that only the current user can read.

    The URL cannot be passed to the browser directly, because it contains the token and every user of the
    machine can see a process's arguments. The file is placed in the home directory if possible, and is not
    hidden, because sandboxed browsers cannot read other files.
    """
    page = (
        f'<!doctype html><meta charset="utf-8"><meta http-equiv="refresh" content="0;url={html.escape(url)}">'
    )
    for folder in (Path.home(), None):
        with contextlib.suppress(OSError, RuntimeError):
            descriptor, name = tempfile.mkstemp(".html", "raftlog-console-", folder)
            with os.fdopen(descriptor, "w") as file:
                file.write(page)
            return Path(name)
    raise ConfigError(
        "cannot open the browser, because neither the home nor the temporary directory is writable: use "
        "--no-open"
    )


def _listen(port: int) -> socket.socket:
    listening = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
    try:
        # The port may still be in TIME_WAIT after a restart.
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listening.bind((LOOPBACK, port))
        listening.listen()
    except (OSError, OverflowError) as error:
        listening.close()
        raise ConfigError(
            f"cannot listen on port {port} ({error}): choose another port, or 0 for any free port"
        ) from error
    return listening

"""A WSGI application that puts tasks. Flask and Django under gunicorn open their queue in the same way."""

import functools
from wsgiref.types import StartResponse, WSGIEnvironment

import raftlog


@functools.cache
def mail_queue() -> raftlog.Queue[bytes]:
    """Open the queue on first use, because one that was opened before a fork cannot be used in the child."""
    return raftlog.connect().queue("mails")


def application(environ: WSGIEnvironment, start_response: StartResponse) -> list[bytes]:
    task_id = mail_queue().put(environ["QUERY_STRING"])
    start_response("202 Accepted", [("Content-Type", "text/plain")])
    return [task_id.encode()]

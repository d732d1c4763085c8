"""A FastAPI application that puts tasks into the existing topic "mails", and also works on them."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from fastapi import FastAPI

import raftlog.aio


async def send_mail(task: Any) -> None:
    print("sending", task.value)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with await raftlog.aio.connect() as log:
        app.state.mails = queue = log.queue("mails")
        working = asyncio.create_task(queue.work(send_mail))  # or run `raftlog work` separately
        yield
        queue.stop()
        await working


app = FastAPI(lifespan=lifespan)


@app.post("/mails")
async def add_mail(to: str) -> dict[str, str]:
    return {"id": await app.state.mails.put(to)}

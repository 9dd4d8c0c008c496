"""The agent's page and web API. Run `uvicorn agent_api:api`."""

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated
from uuid import UUID

from agent import Decision, app, session
from fastapi import Body, FastAPI, Header
from fastapi.responses import FileResponse
from fastapi.sse import EventSourceResponse, ServerSentEvent
from helpdesk import engine, tables

from raftq import Conflict, UnknownTask


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncGenerator[None]:
    tables.create_all(engine)
    async with app:
        yield


api = FastAPI(lifespan=lifespan)


@api.get("/")
def page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("chat.html"))


@api.post("/chats/{chat}/messages")
async def send_message(chat: str, text: Annotated[str, Body(embed=True)]) -> dict[str, UUID]:
    job = await session.draft(chat).asignal("message", text)
    return {"session": job.id}


@api.post("/sessions/{id}/decisions")
async def decide(id: UUID, decision: Decision) -> None:
    await session.job(id).asignal("decision", decision)


@api.get("/sessions/{id}/feed", response_class=EventSourceResponse)
async def feed(
    id: UUID, after: str = "0", last_event_id: Annotated[str, Header()] = ""
) -> AsyncIterator[ServerSentEvent]:
    try:
        async for item in session.job(id).afeed(after=last_event_id or after):
            yield ServerSentEvent(id=item.cursor, event=item.kind, data=item)
    except Conflict:  # The cluster was restored from a backup, so the page starts again.
        yield ServerSentEvent(event="reset", data="")
    except UnknownTask:
        pass  # The session ended long ago, and its feed has expired.
    yield ServerSentEvent(event="end", data="")

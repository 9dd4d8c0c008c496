"""A FastAPI service. Run `uvicorn fastapi_api:api` and `raftq worker mailing:app`."""

import json
from collections.abc import AsyncGenerator
from contextlib import aclosing, asynccontextmanager
from uuid import UUID

from fastapi import FastAPI, HTTPException, Request
from fastapi.responses import JSONResponse, StreamingResponse
from mailing import app, send_mail
from pydantic import BaseModel

from raftq import Conflict, OutcomeUnknown, TaskState, UnavailableError, UnknownTask


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncGenerator[None]:
    """Close the App's connections when the server shuts down."""
    async with app:
        yield


api = FastAPI(lifespan=lifespan)


class Mail(BaseModel):
    """The body of a request."""

    address: str
    subject: str


class MailState(BaseModel):
    """The state and result of a mail's task."""

    state: TaskState
    result: str | None = None


@api.put("/mails/{id}", status_code=202)
async def put_mail(id: UUID, mail: Mail) -> dict[str, bool | None]:
    """Enqueue a mail. The client chooses the id, so a retried request is deduplicated."""
    job = await send_mail.options(id=id).aenqueue(mail.address, mail.subject)
    return {"created": job.created}


@api.get("/mails/{id}")
async def get_mail(id: UUID) -> MailState:
    """Return the task's state, and its result once it is done."""
    job = send_mail.job(id)
    try:
        status = await job.astatus()
    except UnknownTask:
        raise HTTPException(404, "unknown mail, or its result has expired") from None
    is_done = status.state is TaskState.DONE
    return MailState(state=status.state, result=await job.aresult() if is_done else None)


@api.get("/mails/{id}/events")
async def stream_mail(id: UUID) -> StreamingResponse:
    """Stream the task's feed as server-sent events, and then its final state."""
    job = send_mail.job(id)
    try:
        await job.astatus()
    except UnknownTask:
        raise HTTPException(404, "unknown mail, or its result has expired") from None

    async def events() -> AsyncGenerator[str]:
        async with aclosing(job.afeed()) as feed:
            async for item in feed:
                if item.kind == "item":
                    yield f"event: {item.name}\ndata: {json.dumps(item.value)}\n\n"
        status = await job.astatus()
        yield f"event: end\ndata: {json.dumps(status.state)}\n\n"

    return StreamingResponse(events(), media_type="text/event-stream")


@api.exception_handler(Conflict)
def handle_conflict(_: Request, error: Exception) -> JSONResponse:
    """Respond with 409 if a different mail already has this id."""
    return JSONResponse({"detail": str(error)}, 409)


@api.exception_handler(UnavailableError)
@api.exception_handler(OutcomeUnknown)
def handle_outage(_: Request, error: Exception) -> JSONResponse:
    """Respond with 503 if the cluster is unavailable. The client can safely retry."""
    return JSONResponse({"detail": str(error)}, 503, {"Retry-After": "1"})

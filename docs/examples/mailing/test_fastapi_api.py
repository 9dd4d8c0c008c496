"""Tests of `fastapi_api` with an in-memory cluster. They need no nodes or workers."""

from uuid import uuid4

import pytest
from fastapi.testclient import TestClient
from fastapi_api import api

from raftq import AsyncClient, NoLeader
from raftq.testing import Testing

MAIL = {"address": "a@example.org", "subject": "Hello"}


def test_a_mail_is_sent_and_its_result_is_returned(raftq_app: Testing) -> None:
    path = f"/mails/{uuid4()}"
    with TestClient(api) as client:
        assert client.put(path, json=MAIL).json() == {"created": True}
        assert client.get(path).json() == {"state": "ready", "result": None}
        raftq_app.run_pending()
        assert client.get(path).json() == {"state": "done", "result": "Hello to a@example.org"}


def test_the_feed_is_streamed_with_the_final_state(raftq_app: Testing) -> None:
    path = f"/mails/{uuid4()}"
    with TestClient(api) as client:
        client.put(path, json=MAIL)
        raftq_app.run_pending()
        response = client.get(f"{path}/events")
    assert response.headers["Content-Type"].startswith("text/event-stream")
    assert response.text == 'event: status\ndata: "sending"\n\nevent: end\ndata: "done"\n\n'


def test_a_retried_request_is_deduplicated(raftq_app: Testing) -> None:
    path = f"/mails/{uuid4()}"
    with TestClient(api) as client:
        assert client.put(path, json=MAIL).json() == {"created": True}
        assert client.put(path, json=MAIL).json() == {"created": False}
        assert client.put(path, json=MAIL | {"subject": "Bye"}).status_code == 409
    assert len(raftq_app.run_pending()) == 1


def test_an_unknown_mail_returns_404(raftq_app: Testing) -> None:
    with TestClient(api) as client:
        assert client.get(f"/mails/{uuid4()}").status_code == 404
        assert client.get(f"/mails/{uuid4()}/events").status_code == 404


def test_an_unavailable_cluster_returns_503(
    raftq_app: Testing, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def unavailable(*_: object) -> None:
        raise NoLeader("there is no leader")

    monkeypatch.setattr(AsyncClient, "enqueue_many", unavailable)
    with TestClient(api) as client:
        response = client.put(f"/mails/{uuid4()}", json=MAIL)
    assert (response.status_code, response.headers["Retry-After"]) == (503, "1")

"""Tests of `flask_site` with an in-memory cluster. They need no nodes or workers."""

from uuid import uuid4

import pytest
from flask_site import create_app

from raftq.client import AsyncClient, ConnectionLost
from raftq.testing import Testing

MAIL = {"address": "a@example.org", "subject": "Hello"}


def test_a_mail_is_sent_and_its_result_is_returned(raftq_app: Testing) -> None:
    path, client = f"/mails/{uuid4()}", create_app().test_client()
    assert client.put(path, data=MAIL).json == {"created": True}
    assert client.get(path).json == {"state": "ready", "result": None}
    raftq_app.run_pending()
    assert client.get(path).json == {"state": "done", "result": "Hello to a@example.org"}


def test_a_retried_request_is_deduplicated(raftq_app: Testing) -> None:
    path, client = f"/mails/{uuid4()}", create_app().test_client()
    assert client.put(path, data=MAIL).json == {"created": True}
    assert client.put(path, data=MAIL).json == {"created": False}
    assert client.put(path, data=MAIL | {"subject": "Bye"}).status_code == 409
    assert len(raftq_app.run_pending()) == 1


def test_an_unknown_mail_returns_404(raftq_app: Testing) -> None:
    assert create_app().test_client().get(f"/mails/{uuid4()}").status_code == 404


def test_an_unknown_outcome_returns_503(
    raftq_app: Testing, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def disconnect(*_: object) -> None:
        raise ConnectionLost("the request may have been executed")

    monkeypatch.setattr(AsyncClient, "enqueue_many", disconnect)
    response = create_app().test_client().put(f"/mails/{uuid4()}", data=MAIL)
    assert (response.status_code, response.headers["Retry-After"]) == (503, "1")

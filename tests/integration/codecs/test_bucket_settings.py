"""The errors, settings and retries of a bucket, against a server with scripted replies."""

import threading
from datetime import timedelta
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from raftq.app.codecs import offloading
from raftq.codecs import StoreUnavailable

pytestmark = pytest.mark.slow


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.headers = self.headers
        status, body = self.server.replies.pop() if self.server.replies else (200, b"value")
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setenv("AWS_ALLOW_HTTP", "true")
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.replies = []
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        yield server
        server.shutdown()


def read(server, **options):
    options |= {"access_key_id": "static", "secret_access_key": "dummy"}
    options["endpoint"] = f"http://127.0.0.1:{server.server_port}"
    return offloading.BucketStore("s3://bucket/tasks", options).get("task/object")


@pytest.mark.parametrize(("status", "code"), [(400, "ExpiredToken"), (403, "AccessDenied")])
def test_an_error_has_the_reason_but_no_credentials(server, status, code):
    fields = f"<Code>{code}</Code>\n<Message>Why.</Message><Token-0>hidden</Token-0>"
    server.replies = [(status, f'<?xml version="1.0"?>\n<Error>{fields}</Error>'.encode())]
    with pytest.raises(StoreUnavailable, match=f"{code}: Why") as error:
        read(server)
    assert "hidden" not in str(error.value)


def test_an_error_omits_the_signature_in_a_url():
    assert "hidden" not in offloading._reason(
        "Error performing GET http://store/a?sig=hidden in 1s"
    )


def test_client_options_override_the_variables_of_their_store(server, monkeypatch):
    monkeypatch.setenv("AWS_USER_AGENT", "variable")
    monkeypatch.setenv("AZURE_USER_AGENT", "other store")
    for options, agent in ((None, "variable"), ({"user_agent": "option"}, "option")):
        assert read(server, client_options=options) == b"value"
        assert server.headers["User-Agent"] == agent
    with pytest.raises(StoreUnavailable, match="client_options"):
        read(server, allow_http=True)


def test_retries_are_limited_by_time_and_not_by_their_number(server):
    server.replies = [(503, b"")] * 30
    pause = timedelta(milliseconds=1)
    backoff = {"init_backoff": pause, "max_backoff": pause, "base": 2}
    assert read(server, retry_config={"backoff": backoff}) == b"value"


def test_a_forked_process_calls_its_own_credential_provider(server, monkeypatch):
    monkeypatch.setattr(offloading._Process, "has_forked_obstore", True)
    monkeypatch.setattr(offloading, "_HELPERS_IDLE_MAX", 0)
    ids = ["provided"]

    def provider():
        return {"access_key_id": ids.pop(), "secret_access_key": "dummy", "expires_at": None}

    provider.config = {"region": "eu-north-1"}
    assert read(server, credential_provider=provider) == b"value"
    assert all(part in server.headers["Authorization"] for part in ("provided", "eu-north-1"))
    with pytest.raises(StoreUnavailable, match="empty list"):
        read(server, credential_provider=provider)

"""A node without tokens serves its own pages and ordinary clients, but no foreign web page."""

import asyncio
from pathlib import Path

import pytest
from tests.support.asyncs import asynchronous
from tests.support.fakes.server_bench import ANSWER_SECONDS, ServerBench, serving

from raftq.node.config import ConfigError, cross_site_policy, read_config
from raftq.server.access.authentication import Access

ENQUEUE = "POST /v1/queues/q/tasks"
WEBSOCKET = {
    "Upgrade": "websocket",
    "Connection": "Upgrade",
    "Sec-WebSocket-Key": "dGhlIHNhbXBsZSBub25jZQ==",
    "Sec-WebSocket-Version": "13",
}
PROTECTED = (
    *(ENQUEUE, "POST /page/mend", "POST /page/tasks", "GET /page/live", "GET /page/session"),
    "POST /page/schedules",
    *("GET /v1/queues", "GET /v1/backup", "GET /v1/events", "GET /v1/events/ws", "GET /metrics"),
)
REQUIRED = ("--node-id=n1", "--data-dir=data", "--cluster=n1=127.0.0.1:7621")


def access(*flags: str) -> Access:
    config = read_config([*REQUIRED, *flags], {})
    return Access(metrics_open=config.metrics_open, cross_site=cross_site_policy(config))


async def status(bench: ServerBench, request: str, headers: dict[str, str]) -> int:
    body = '{"tasks": [{"payload": "x"}]}' if request == ENQUEUE else ""
    headers = {"Host": "127.0.0.1:7611", "Content-Length": str(len(body)), **headers}
    lines = [f"{request} HTTP/1.1", *(f"{name}: {value}" for name, value in headers.items())]
    reader, writer = await bench.connect(bench.http_port)
    writer.write("\r\n".join([*lines, "", body]).encode())
    async with asyncio.timeout(ANSWER_SECONDS):
        return int((await reader.readline()).split()[1])


@pytest.mark.parametrize(
    "headers",
    [
        {"Origin": "https://other.example"},
        {"Origin": "null"},
        {"Origin": "http://127.0.0.1:3000"},
        {"Sec-Fetch-Site": "cross-site"},
        {"Sec-Fetch-Site": "same-site"},
        {"Host": "other.example:7611"},
        {"Host": "other.example:7611", "Origin": "http://other.example:7611"},
        {"Host": "localhost.other.example", "Sec-Fetch-Site": "same-origin"},
        {"Host": "127.0.0.1.other.example"},
    ],
)
@asynchronous
async def test_a_foreign_page_reaches_only_the_probes(headers: dict[str, str]) -> None:
    async with serving(access=access()) as bench:
        for request in PROTECTED:
            assert await status(bench, request, headers) == 403, request
        assert bench.replica.machine.live_tasks == 0
        for probe in ("GET /livez", "GET /readyz?verbose"):
            assert await status(bench, probe, headers) == 200
        assert b'reason="foreign_' in bench.server.metrics.page()


@pytest.mark.parametrize(
    ("flags", "headers"),
    [
        ((), {}),
        ((), {"Host": "[::1]:7611"}),
        ((), {"Host": "host.docker.internal:7611"}),
        ((), {"Host": "LocalHost:9000", "Origin": "http://localhost:9000"}),
        ((), {"Origin": "https://proxy.example", "Sec-Fetch-Site": "same-origin"}),
        (("--advertise-http=n1.example:80",), {"Host": "n1.example"}),
        (("--http-allowed-hosts=a.example, b.example",), {"Host": "b.example:8443"}),
        (("--http-allowed-hosts=https://a.example/",), {"Origin": "https://a.example"}),
        (("--http-allowed-hosts=*",), {"Host": "any.example"}),
        (("--http=0.0.0.0:7611", "--insecure"), {"Host": "raftq.default.svc:7611"}),
    ],
)
@asynchronous
async def test_clients_and_own_pages_are_served(
    flags: tuple[str, ...], headers: dict[str, str]
) -> None:
    async with serving(access=access(*flags)) as bench:
        assert await status(bench, ENQUEUE, headers) < 300
        assert await status(bench, "GET /metrics", headers) == 200
        assert await status(bench, "GET /v1/events/ws", headers | WEBSOCKET) == 101


@pytest.mark.parametrize(
    ("flags", "headers"),
    [
        (("--http-allowed-hosts=*",), {"Origin": "https://other.example"}),
        (("--http-allowed-hosts=a.example",), {"Origin": "https://a.example:8443"}),
        (("--http=0.0.0.0:7611", "--insecure"), {"Origin": "https://other.example"}),
        (("--http=0.0.0.0:7611", "--insecure", "--http-allowed-hosts=a"), {"Host": "b"}),
        (("--metrics-open",), {"Host": "other.example"}),
    ],
)
@asynchronous
async def test_a_setting_allows_only_what_it_names(
    flags: tuple[str, ...], headers: dict[str, str]
) -> None:
    async with serving(access=access(*flags)) as bench:
        assert await status(bench, ENQUEUE, headers) == 403


@asynchronous
async def test_links_to_the_dashboard_and_open_metrics_work() -> None:
    async with serving(access=access("--metrics-open")) as bench:
        for request in ("GET /", "GET /page/page.css?1"):
            assert await status(bench, request, {"Sec-Fetch-Site": "cross-site"}) == 200
        assert await status(bench, "GET /metrics", {"Host": "other.example"}) == 200


def test_allowed_hosts_are_validated_and_may_be_a_list(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text('http_allowed_hosts = ["A.example:443", "b:8080"]')
    config = read_config([*REQUIRED, f"--config={file}"], {})
    assert config.http_allowed_hosts == ("a.example", "b:8080")
    with pytest.raises(ConfigError, match="http_allowed_hosts"):
        access("--http-allowed-hosts=*.example")

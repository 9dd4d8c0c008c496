"""One URL form works everywhere, and nothing shows its token."""

import traceback
from collections.abc import Callable
from pathlib import Path

import pytest
from tests.support.real_nodes.clusters import raftq

from raftq import App
from raftq.cli.inputs.config_file import client_settings
from raftq.client import AsyncClient, Client
from raftq.client.consuming.cluster_url import ClusterUrl
from raftq.client.transport.endpoints import parse_addresses
from raftq.client.transport.urls import parse_url
from raftq.common.addresses import parse_address
from raftq.protocol.errors import InvalidRequest

TOKEN = "hidden-0123456789"
URL = f"raftq://:{TOKEN}@127.0.0.1:1"
MALFORMED = [
    *(f"raftq://:{TOKEN}{sign}{TOKEN}@a:1" for sign in ("/", "?", "@", ";", ",raftq://")),
    *(f"raftq://:{TOKEN}{rest}" for rest in ("", "/a:1", "%40a:1", "a:1", "@a:x", "@a:0", "@[::1")),
    *(f"{start}{TOKEN}@a:1" for start in (":", "", "raftq:/:", "raftq//:", "raftq:", "raftq:///")),
    f"raftq://user:{TOKEN}",
    f"user:{TOKEN}",
    f"raftq://a:1?token={TOKEN}",
    f"raftq://a:1?{TOKEN}=1",
    f"raftq://a:1/:{TOKEN}@b",
]


@pytest.fixture(autouse=True)
def no_settings(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    for name in ("ADDRESSES", "TOKEN", "TOKEN_FILE", "TLS_CA"):
        monkeypatch.delenv(f"RAFTQ_{name}", raising=False)


@pytest.mark.parametrize(
    "url",
    [
        "raftq://:s%2Fx@a:1,b/shop?tls_ca=system",
        " 'RAFTQ://me:s%2Fx@a:1/shop/?tls_ca=system; raftq://b' ",
        "raftq://a:1,raftq://s%2Fx@b/shop?tls_ca=system",
        ["a:1", "raftq://:s%2Fx@b/shop?tls_ca=system"],
    ],
)
def test_every_spelling_has_the_same_parts(url: str | list[str]) -> None:
    parts = parse_url(url)
    assert parts.addresses() == [("a", 1), ("b", 7601)]
    assert (parts.token, parts.prefix, parts.tls_ca) == ("s/x", "shop", "system")
    assert "s/x" not in repr(parts)


@pytest.mark.parametrize("url", MALFORMED)
@pytest.mark.parametrize(
    "use",
    [
        Client,
        AsyncClient,
        ClusterUrl.parse,
        lambda url: App(url).new_client(),
        lambda url: client_settings(url, {}),
    ],
)
def test_a_malformed_url_is_rejected_without_its_token(
    use: Callable[[str], object], url: str
) -> None:
    with pytest.raises(InvalidRequest) as rejected:
        use(url)
    assert TOKEN not in "".join(traceback.format_exception(rejected.value))


def test_the_address_of_a_node_cannot_have_a_token() -> None:
    with pytest.raises(InvalidRequest) as rejected:
        parse_address(URL)
    assert TOKEN not in str(rejected.value)


@pytest.mark.parametrize(
    "value", [f'["{URL}", 1]', f'{{url = "{URL}"}}', f'"raftq://:{TOKEN}"', URL, f'"{URL}']
)
def test_an_invalid_configuration_file_is_rejected_without_its_token(value: str) -> None:
    Path("raftq.toml").write_text(f"addresses = {value}\n")
    with pytest.raises(InvalidRequest, match=r"raftq\.toml") as rejected:
        client_settings("", {})
    assert TOKEN not in str(rejected.value)


def test_the_environment_overrides_a_url_only_in_the_file(tmp_path: Path) -> None:
    environment = {"RAFTQ_TOKEN": "other", "RAFTQ_TLS_CA": "system"}
    url = f"{URL}?tls_ca=ca.crt"
    assert client_settings(url, environment).credentials(environment) == (TOKEN, "ca.crt")
    Path("raftq.toml").write_text(f'addresses = "{url}"\n')
    assert client_settings("", environment).credentials(environment) == ("other", "system")
    token, tls_ca = client_settings("", {}).credentials({})
    assert (token, Path(tls_ca or "").absolute()) == (TOKEN, tmp_path / "ca.crt")
    assert TOKEN not in repr(client_settings("", {}))
    assert client_settings("elsewhere:1", {}).credentials({}) == (None, None)


def test_a_bridge_without_nodes_uses_the_url_of_the_environment(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("RAFTQ_ADDRESSES", f"{URL}/shop?lease=5s")
    assert ClusterUrl.parse("raftq://") == ClusterUrl("", "", "shop", lease="5s")
    assert ClusterUrl.parse("raftq://b:1") == ClusterUrl("b:1", "", "")


@pytest.mark.parametrize(
    "words",
    [("config", "show", "-a", URL), ("config", "show", "--json", "-a", URL), ("doctor", URL)],
)
def test_the_command_line_does_not_repeat_a_token(words: tuple[str, ...]) -> None:
    ended = raftq(*words)
    assert "127.0.0.1:1" in ended.out + ended.err
    assert TOKEN not in ended.out + ended.err


def url_file(directory: Path, text: str) -> str:
    directory.mkdir(exist_ok=True)
    (directory / "host.url").write_text(text)
    return str(directory / "host.url")


def test_a_url_file_has_a_ca_relative_to_itself(tmp_path: Path) -> None:
    url_file(tmp_path / "me@work", f"# A comment.\r\n{URL}?tls_ca=ca.crt\r\n")
    parts = parse_url("me@work/host.url")
    assert (parts.addresses(), parts.token) == ([("127.0.0.1", 1)], TOKEN)
    assert parts.tls_ca == str(tmp_path / "me@work" / "ca.crt")


def test_a_name_without_a_slash_is_a_host_and_not_a_file(tmp_path: Path) -> None:
    url_file(tmp_path, URL)
    assert parse_url("host.url").addresses() == [("host.url", 7601)]


def test_an_address_from_a_node_is_never_read_as_a_file(tmp_path: Path) -> None:
    with pytest.raises(InvalidRequest):
        parse_addresses(url_file(tmp_path, URL))


@pytest.mark.parametrize("text", ["", "./host.url", TOKEN + "/x", f"{URL}?address_map={TOKEN}"])
def test_an_invalid_url_file_is_named_but_not_quoted(tmp_path: Path, text: str) -> None:
    with pytest.raises(InvalidRequest, match=r"host\.url") as caught:
        Client(url_file(tmp_path, text))
    assert TOKEN not in "".join(traceback.format_exception(caught.value))


def test_a_missing_url_file_is_named() -> None:
    with pytest.raises(InvalidRequest, match=r"'\./host\.url' cannot be read: No such file"):
        Client("./host.url")


def test_a_url_file_in_the_configuration_file_is_relative_to_it(tmp_path: Path) -> None:
    url_file(tmp_path / "raftq", f"{URL}?address_map=a:1=b:2")
    (tmp_path / "raftq" / "config.toml").write_text('addresses = "./host.url"')
    settings = client_settings("", {"XDG_CONFIG_HOME": str(tmp_path)}).dial_settings({})
    assert (settings.token, settings.target(("a", 1))) == (TOKEN, ("b", 2))


def test_the_locations_keep_the_address_map_and_drop_the_token() -> None:
    locations = parse_url(f"{URL}/shop?tls_ca=x&address_map=a=[::1]:2,b:3=c:4").locations
    parts = parse_url(locations)
    assert parts.address_map == {("a", 7601): ("::1", 2), ("b", 3): ("c", 4)}
    assert (parts.hosts, parts.token, parts.tls_ca) == (("127.0.0.1:1",), "", None)


@pytest.mark.parametrize("pairs", ["a:1", "a:1=", "=b:2", "a:1=b:0", "a:1=b:2=c:3"])
def test_a_malformed_address_map_is_rejected(pairs: str) -> None:
    with pytest.raises(InvalidRequest, match="invalid address_map"):
        parse_url(f"{URL}?address_map={pairs}")

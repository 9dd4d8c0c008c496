"""raftq.toml: the precedence of settings, and the errors for an invalid file."""

import codecs
from collections.abc import Mapping
from pathlib import Path

import pytest
from tests.support.real_nodes.clusters import raftq_inside

from raftq.cli.inputs.config_file import client_settings, read
from raftq.client.transport.credentials import DEFAULT_ADDRESSES
from raftq.protocol.errors import InvalidRequest


@pytest.fixture
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty working directory. The user's configuration directory is `here/settings`."""
    monkeypatch.chdir(tmp_path)
    return tmp_path


def environment(here: Path, **more: str) -> Mapping[str, str]:
    return {"XDG_CONFIG_HOME": str(here / "settings"), **more}


def write(path: Path, text: str) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def test_local_ports_are_the_default(here: Path) -> None:
    found = client_settings("", environment(here))
    assert (found.addresses.value, found.addresses.origin) == (DEFAULT_ADDRESSES, "default")
    assert found.credentials({}) == (None, None)


def test_file_in_the_working_directory_replaces_the_users_file(here: Path) -> None:
    write(here / "settings/raftq/config.toml", 'addresses = "own:1"\ntls_ca = "system"\n')
    assert client_settings("", environment(here)).addresses.value == "own:1"
    write(here / "raftq.toml", 'addresses = ["a:1", "b:2"]\n')
    found = client_settings("", environment(here))
    assert (found.addresses.value, found.addresses.origin) == ("a:1,b:2", "raftq.toml")
    assert found.tls_ca.value is None


def test_users_file_defaults_to_the_home_directory(here: Path) -> None:
    write(here / ".config/raftq/config.toml", 'addresses = "own:1"\n')
    assert client_settings("", {"HOME": str(here)}).addresses.value == "own:1"
    assert client_settings("", {}).addresses.origin == "default"


def test_option_overrides_environment_which_overrides_file(here: Path) -> None:
    write(here / "raftq.toml", 'addresses = "file:1"\n')
    variables = environment(here, RAFTQ_ADDRESSES="environment:1")
    assert client_settings("", variables).addresses.value == "environment:1"
    assert client_settings("environment:1", variables).addresses.origin == "RAFTQ_ADDRESSES"
    option = client_settings("option:1", variables).addresses
    assert (option.value, option.origin) == ("option:1", "--address")


def test_a_token_of_the_file_goes_to_the_addresses_of_the_file_only(here: Path) -> None:
    write(here / "secret", "rq_1\n")
    write(here / "raftq.toml", 'addresses = "a:1"\ntoken_file = "secret"\ntls_ca = "system"\n')
    assert client_settings("", environment(here)).credentials({}) == ("rq_1", "system")
    for found in (
        client_settings("b:1", environment(here)),
        client_settings("", environment(here, RAFTQ_ADDRESSES="b:1")),
    ):
        assert found.credentials({}) == (None, None)


def test_token_of_a_file_without_addresses_applies_to_any_address(here: Path) -> None:
    write(here / "secret", "rq_1\n")
    write(here / "raftq.toml", 'token_file = "secret"\n')
    assert client_settings("b:1", environment(here)).credentials({}) == ("rq_1", None)


def test_credentials_in_the_environment_override_the_file(here: Path) -> None:
    write(here / "secret", "rq_1")
    write(here / "raftq.toml", 'token_file = "secret"\ntls_ca = "ca.crt"\n')
    variables = environment(here, RAFTQ_TOKEN="rq_2", RAFTQ_TLS_CA="other.crt")
    assert client_settings("", variables).credentials(variables) == ("rq_2", "other.crt")
    other = write(here / "other", "rq_3")
    variables = environment(here, RAFTQ_TOKEN_FILE=str(other))
    assert client_settings("", variables).credentials(variables) == ("rq_3", "ca.crt")


def test_paths_are_relative_to_the_files_directory(here: Path) -> None:
    path = write(here / "settings/raftq/config.toml", 'token_file = "../t"\ntls_ca = "/ca"\n')
    assert read(path) == {"token_file": str(here / "settings/t"), "tls_ca": "/ca"}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('\naddreses = "a:1"', "line 2: there is no key 'addreses' (did you mean 'addresses'?)"),
        ('\n\ntoken = "rq_1"', "line 3: there is no key 'token': put the token in its own file"),
        ("[tls]\nca = 1", "line 1: there is no key 'tls'"),
        (
            'tls_ca = "x"\naddresses = 7601',
            "line 2: addresses is 7601; it must be a string or a list",
        ),
        ("addresses = [1]", "line 1: addresses is [1]; it must be a string or a list"),
        ('addresses = "a:b"', "line 1: addresses: invalid address 'a:b'"),
        ("addresses = []", "line 1: addresses is ''; it must be a string"),
        ("token_file = true", "line 1: token_file is True; it must be a string"),
        ('tls_ca = ""', "line 1: tls_ca is ''; it must be a string"),
        ("addresses = a", "is not valid TOML: Invalid value (at line 1"),
    ],
)
def test_invalid_file_is_rejected_with_its_name_line_and_key(
    here: Path, text: str, expected: str
) -> None:
    path = write(here / "raftq.toml", text)
    with pytest.raises(InvalidRequest) as rejected:
        read(path)
    assert rejected.value.message.startswith(str(path)) and expected in rejected.value.message
    assert "rq_1" not in rejected.value.message


def test_files_with_bom_and_crlf_are_accepted(here: Path) -> None:
    lines = 'addresses = "a:1"\r\ntoken_file = "secret"\r\n'
    (here / "raftq.toml").write_bytes(codecs.BOM_UTF8 + lines.encode())
    (here / "secret").write_bytes(codecs.BOM_UTF8 + b"rq_1\r\n")
    found = client_settings("", environment(here))
    assert (found.addresses.value, found.credentials({})) == ("a:1", ("rq_1", None))


def test_unreadable_file_is_rejected(here: Path) -> None:
    (here / "raftq.toml").write_bytes('tls_ca = "größe"'.encode("cp1252"))
    with pytest.raises(InvalidRequest, match=r"raftq\.toml cannot be read: .* save it as UTF-8"):
        client_settings("", environment(here))
    (here / "raftq.toml").unlink()
    (here / "raftq.toml").mkdir()
    with pytest.raises(InvalidRequest, match=r"raftq\.toml cannot be read: Is a directory"):
        client_settings("", environment(here))


def test_missing_token_file_is_reported_with_its_source(here: Path) -> None:
    write(here / "raftq.toml", 'token_file = "gone"\n')
    with pytest.raises(InvalidRequest, match=r"raftq\.toml: token_file is .*gone.*No such file"):
        client_settings("", environment(here)).credentials({})


def test_command_uses_the_addresses_of_the_file(here: Path) -> None:
    write(here / "raftq.toml", 'addresses = "127.0.0.1:2"\n')
    ended = raftq_inside("queue", "q", "--timeout", "100ms")
    assert ended.code == 4 and "127.0.0.1:2" in ended.err and "raftq.toml" in ended.err
    ended = raftq_inside("queue", "q", "--timeout", "100ms", "--address", "127.0.0.1:3")
    assert "127.0.0.1:3" in ended.err


def test_invalid_file_fails_every_command_with_status_2(here: Path) -> None:
    write(here / "raftq.toml", "adresses = 1\n")
    for words in (("queue", "q"), ("top", "--once"), ("config", "show"), ("enqueue", "q", "x")):
        ended = raftq_inside(*words)
        assert (ended.code, ended.out) == (2, "")
        assert "raftq.toml, line 1: there is no key 'adresses'" in ended.err


def test_config_show_omits_the_token(here: Path) -> None:
    write(here / "secret", "rq_1")
    write(here / "raftq.toml", 'addresses = "a:1"\ntoken_file = "secret"\n')
    ended = raftq_inside("config", "show", RAFTQ_TLS_CA="/ca")
    assert ended.code == 0
    assert [line.split() for line in ended.out.splitlines()] == [
        ["key", "value", "from"],
        ["addresses", "a:1", "raftq.toml"],
        ["token_file", "secret", "raftq.toml"],
        ["tls_ca", "/ca", "RAFTQ_TLS_CA"],
    ]
    assert "rq_1" not in raftq_inside("config", "show", RAFTQ_TOKEN="rq_1").out

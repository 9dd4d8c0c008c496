"""The parser of cluster URLs, for clients, Apps, the command line and the bridges.

    raftq://:TOKEN@n1:7601,n2:7601/PREFIX?tls_ca=FILE&timeout=30s&lease=30s

Every part is optional. The option `address_map=n1:7601=127.0.0.1:7601,…` lists where to connect for
addresses that the client cannot reach directly. A URL can also be given as the path of a file that
contains it, such as `secrets/host.url`.

In a malformed URL any part can be a piece of the token, so no error of this module quotes a URL.
"""

import errno
import os
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import parse_qsl, unquote, urlencode

from raftq.client.arguments.error_messages import did_you_mean
from raftq.client.arguments.iterables import strings
from raftq.common.addresses import Address, bare_address, is_safe_to_quote
from raftq.common.paths import expand_home
from raftq.common.text_files import NotUtf8, content_lines, decode_text
from raftq.protocol.errors import InvalidRequest

DEFAULT_PORT: Final = 7601
SYSTEM_CA: Final = "system"
"""The value of `tls_ca` that selects the system's trust store."""
_OPTIONS: Final = ("tls_ca", "timeout", "lease", "address_map")
FILE_MIB_MAX: Final = 1
"""The size limit of a token file or a URL file."""
_URL_HEAD_BYTES: Final = 65_536
_SYMLINKS_MAX: Final = 40
_EXPECTED: Final = (
    "expected raftq://:TOKEN@HOST:PORT,HOST:PORT, such as raftq://127.0.0.1:7601, with / ? @ ; in "
    "the token written as %2F %3F %40 %3B"
)
_BETWEEN_URLS: Final = re.compile(r";|,(?=[\s\"']*[\w+]+://)")
_SCHEME: Final = re.compile(r"\A[\w+]+://")
_AFTER_SCHEME: Final = re.compile(
    r"(?:(?:[^:@/?]*:)?(?P<token>[^@/?]*)@)?(?P<hosts>[^@/?]*)(?P<path>[^@?]*)\??(?P<query>[^@]*)"
)
_NAMED: Final = re.compile(r"(?P<host>[A-Za-z0-9._-]+)(:(?P<port>[0-9]{1,5}))?\Z")
_BRACKETED: Final = re.compile(r"\[(?P<host>[0-9A-Fa-f:.]+(%\w+)?)\](:(?P<port>[0-9]{1,5}))?\Z")
_BARE_IPV6: Final = re.compile(r"(?P<host>[0-9A-Fa-f.]*:[0-9A-Fa-f:.]*:[0-9A-Fa-f.]*)(?P<port>)\Z")


class FollowedUrl(NamedTuple):
    """The last content of its URL file that a client accepted, and the id of that cluster."""

    token: str
    hosts: Sequence[str]
    address_map: str
    cluster_id: str

    def __repr__(self) -> str:
        return f"<followed URL of {','.join(self.hosts)}>"  # The token is a secret.


class FileToken(str):
    """A token that records its file, so that a client can read it again after a rotation."""

    path: str
    hosts: Sequence[str]
    """The hosts of a URL file. A plain token file has none."""
    address_map: str
    """That option of a URL file."""
    followed: FollowedUrl | None
    """How far another client has followed the file since, so that a new one continues there."""

    @classmethod
    def of(
        cls,
        token: str,
        path: str | Path,
        hosts: Sequence[str] = (),
        address_map: str = "",
        followed: FollowedUrl | None = None,
    ) -> FileToken:
        made = cls(token)
        made.path, made.hosts = str(Path(path).absolute()), hosts
        made.address_map, made.followed = address_map, followed
        return made

    @property
    def url(self) -> UrlParts:
        """The token, hosts and address map that the URL file had."""
        return UrlParts(tuple(self.hosts), self, "", {"address_map": self.address_map})


@dataclass(frozen=True, slots=True)
class UrlParts:
    """The parts of a cluster URL. A part that the URL omits is empty."""

    hosts: tuple[str, ...]
    """The validated addresses, as they were written."""
    token: str = field(repr=False)
    prefix: str
    options: Mapping[str, str]

    @property
    def tls_ca(self) -> str | None:
        return self.options.get("tls_ca")

    @property
    def address_map(self) -> dict[Address, Address]:
        """Where to connect for each address that is not reachable directly."""
        return _address_map(self.options.get("address_map", ""))

    @property
    def locations(self) -> list[str]:
        """The `addresses` argument for a client: the hosts, as a URL if there is an address map."""
        if not self.hosts or "address_map" not in self.options:
            return list(self.hosts)
        query = urlencode({"address_map": self.options["address_map"]})
        return [f"raftq://{','.join(self.hosts)}?{query}"]

    def addresses(self) -> list[Address]:
        """Return the (host, port) pair of each node, or raise InvalidRequest if there are none."""
        if not self.hosts:
            raise InvalidRequest("no address given; write for example 'raftq://127.0.0.1:7601'")
        return [address for each in self.hosts if (address := host_and_port(each))]


def parse_url(url: str | Sequence[str], *, any_scheme: bool = False) -> UrlParts:
    """Parse a setting, which is the path of a URL file or anything that `parse_url_text` accepts.

    Raises:
        InvalidRequest: The file cannot be read, or the URL is malformed.
    """
    if isinstance(url, str) and is_url_file(url):
        return _read_url_file(url)
    return parse_url_text(url, any_scheme=any_scheme)


def is_url_file(text: str) -> bool:
    """Return whether a setting is the path of a URL file. A bare `host.url` is a host name."""
    return text.endswith(".url") and os.path.dirname(text) != "" and "://" not in text


def _read_url_file(name: str) -> UrlParts:
    """Parse the URL in a file. Its `tls_ca` is relative to the file's directory."""
    try:
        path = expand_home(name)
        url = parse_url_text(read_lines(path, _URL_HEAD_BYTES, _is_url))
        url.addresses()  # Validates the hosts here, so that the error names the file.
    except (OSError, NotUtf8) as error:
        reason = error.strerror if isinstance(error, OSError) else error
        raise InvalidRequest(f"the URL file {name!r} cannot be read: {reason}") from None
    except InvalidRequest as error:
        raise InvalidRequest(f"the URL file {name!r}: {error.message}") from None
    address_map = url.options.get("address_map", "")
    url = replace(url, token=FileToken.of(url.token, path, url.hosts, address_map))
    if not url.tls_ca or url.tls_ca == SYSTEM_CA:
        return url
    tls_ca = _next_to(path, os.path.expanduser(url.tls_ca))
    return replace(url, options={**url.options, "tls_ca": str(tls_ca)})


def _is_url(lines: list[str]) -> bool:
    with suppress(InvalidRequest):
        return bool(parse_url_text(lines).hosts)
    return False


def _next_to(file: Path, name: str) -> Path:
    """Return the path of `name`, which is relative to the directory of the file's final target.

    The path keeps as many symlinks as possible. Kubernetes updates a mounted secret by swapping one
    of them, and then deletes the directory that the resolved path leads to.
    """
    resolved = file.resolve().parent / name
    link = Path(os.path.abspath(file))
    with suppress(OSError):  # The end of the chain is not a symlink.
        for _ in range(_SYMLINKS_MAX):
            if os.path.realpath(link.parent / name) == os.path.realpath(resolved):
                return link.parent / name
            link = link.parent / link.readlink()
    return resolved


def read_lines(path: Path, head_bytes: int, is_valid: Callable[[list[str]], bool]) -> list[str]:
    """Return the lines of a token file or a URL file, without comments and empty lines.

    Earlier releases read only the first `head_bytes`. So if a file is too large or invalid, but
    that part is valid and does not end within a value, the rest is still ignored.

    Raises:
        OSError, NotUtf8: The file cannot be read, is too large, or is not text.
    """
    bytes_max = FILE_MIB_MAX * 2**20
    with path.open("rb") as file:
        content = file.read(bytes_max + 1)
    if len(content) > head_bytes:
        with suppress(NotUtf8):
            if len(content) <= bytes_max and is_valid(lines := _lines(decode_text(content))):
                return lines
        with suppress(NotUtf8):
            head = decode_text(content[:head_bytes])
            ends_within_value = not head[-1:].isspace() and _lines(f"{head}x") != _lines(head)
            if not ends_within_value and is_valid(_lines(head)):
                return _lines(head)
    if len(content) > bytes_max:
        problem = f"it is larger than {FILE_MIB_MAX} MiB; check the path, or remove its comments"
        raise OSError(errno.EFBIG, problem)
    return _lines(decode_text(content))


def _lines(text: str) -> list[str]:
    return [line for _, line in content_lines(text)]


def parse_url_text(url: str | Sequence[str], *, any_scheme: bool = False) -> UrlParts:
    """Parse a URL, a plain `host:port,host:port`, or several of them for one cluster.

    Args:
        url: A string or a list. In a string, commas or semicolons separate several URLs. The first
            token, prefix and query that any of them has apply to all.
        any_scheme: Whether to ignore the scheme, because a framework has already interpreted it.

    Raises:
        InvalidRequest: The URL is malformed or has an unknown option.
    """
    texts = strings("addresses", url)
    has_only_hosts = not any("://" in text or "@" in text for text in texts)
    split_urls = [_split(each, any_scheme) for text in texts for each in _BETWEEN_URLS.split(text)]
    hosts = [host for each in split_urls for host in _hosts(each["hosts"], has_only_hosts)]
    token, path, query = (
        next((each[part] for each in split_urls if each[part]), "")
        for part in ("token", "path", "query")
    )
    return UrlParts(tuple(hosts), unquote(token), path.strip("/"), _options(query))


def host_and_port(text: str) -> Address | None:
    """Return the address of `host` or `host:port`, or None if it is malformed."""
    match = _NAMED.match(text) or _BRACKETED.match(text) or _BARE_IPV6.match(text)
    if match is None:
        return None
    port = int(match["port"] or DEFAULT_PORT)
    return (match["host"], port) if 0 < port < 65_536 else None


def _split(text: str, any_scheme: bool) -> re.Match[str]:
    """Split one URL into the groups of `_AFTER_SCHEME`."""
    text = text.strip().strip("\"' ")
    has_scheme = bool(_SCHEME.match(text))
    rest = _SCHEME.sub("", text) if any_scheme else bare_address(text)
    # An address that was copied from a browser or a log often ends with a slash.
    rest = re.sub(r"/+(?=[\"']?\s*,[^@]*\Z)", "", rest)
    match = _AFTER_SCHEME.fullmatch(rest)
    if match is None:
        raise InvalidRequest(f"invalid cluster URL: {_EXPECTED}")
    has_url_parts = "@" in rest or (not any_scheme and (match["path"] or match["query"]))
    if has_url_parts and not has_scheme:
        raise InvalidRequest(f"invalid cluster URL: {_EXPECTED}")
    return match


def _hosts(text: str, is_plain: bool) -> list[str]:
    hosts = [host for each in text.split(",") if (host := each.strip().strip("\"' "))]
    for host in hosts:
        if host_and_port(host) is not None:
            continue
        if is_plain and is_safe_to_quote(host):
            raise InvalidRequest(
                f"invalid address {host!r}: expected host:port, such as '127.0.0.1:7601'"
            )
        raise InvalidRequest(f"invalid host or port in the cluster URL: {_EXPECTED}")
    return hosts


def _options(query: str) -> dict[str, str]:
    options = dict(parse_qsl(query))
    if "tls_ca=" in query.split("&"):
        options.setdefault("tls_ca", "")
    for name in options:
        if name not in _OPTIONS:
            # Only a name that resembles an option is certain not to be a token.
            suggestion = did_you_mean(name, _OPTIONS)
            unknown = (
                f"the unknown option {name!r}{suggestion}" if suggestion else "an unknown option"
            )
            raise InvalidRequest(
                f"the cluster URL has {unknown}; the options are {', '.join(_OPTIONS)}, and a "
                "token is written as raftq://:TOKEN@HOST:PORT"
            )
    _address_map(options.get("address_map", ""))
    return options


def _address_map(text: str) -> dict[Address, Address]:
    """Parse "n1:7601=127.0.0.1:7602,..." into where to connect for each node's address."""
    targets: dict[Address, Address] = {}
    for pair in filter(None, text.split(",")):
        source, _, target = (host_and_port(each.strip()) for each in pair.partition("="))
        if source is None or target is None:
            raise InvalidRequest(
                "invalid address_map in the cluster URL: expected HOST:PORT=HOST:PORT, separated "
                "by commas, such as n1:7601=127.0.0.1:7601,n2:7601=127.0.0.1:7602"
            )
        targets[source] = target
    return targets

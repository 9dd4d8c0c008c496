"""Looks up IANA time zones."""

from difflib import get_close_matches
from functools import lru_cache
from typing import Final
from zoneinfo import ZoneInfo, available_timezones

from raftq.protocol.errors import InvalidRequest

_HOST_ZONE: Final = "localtime"
"""This zone differs between hosts, so ticks would depend on which node is the leader."""


@lru_cache(maxsize=1)
def _names() -> frozenset[str]:
    return frozenset(available_timezones() - {_HOST_ZONE})


def zone_of(name: str) -> ZoneInfo:
    """Return a time zone, or raise `InvalidRequest` with the most similar names."""
    # Do not just try to open it: names such as right/Europe/Berlin count leap seconds.
    if name in _names():
        return ZoneInfo(name)
    raise InvalidRequest(f"timezone: {name!r:.80} is not an IANA time zone; {_advice(name)}")


def _advice(name: str) -> str:
    """Suggest a correct name. Users often omit the region or write it in lowercase."""
    plain = {_normalize(zone): zone for zone in sorted(_names())}
    cities: dict[str, list[str]] = {}
    for key, full in plain.items():
        cities.setdefault(key.rsplit("/", 1)[-1], []).append(full)
    wanted = _normalize(name)
    if wanted in plain:
        return f"write {plain[wanted]!r}"
    similar = cities.get(wanted.rsplit("/", 1)[-1], [])
    similar = similar or [plain[match] for match in get_close_matches(wanted, plain, 3)]
    for city in [] if similar else get_close_matches(wanted.rsplit("/", 1)[-1], cities, 3):
        similar += cities[city]
    return (
        f"did you mean {', '.join(similar[:3])}?"
        if similar
        else "use a name such as 'Europe/Berlin'"
    )


def _normalize(name: str) -> str:
    return name.strip().lower().replace(" ", "_")

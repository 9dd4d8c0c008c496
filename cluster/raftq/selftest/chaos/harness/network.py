"""The nodes' network: one namespace per node, connected by a switch."""

import subprocess
from collections.abc import Iterable
from itertools import permutations, product
from typing import Final

import msgspec

from raftq.common.interpreter import module_command
from raftq.selftest.chaos.harness.isolation import NAMED_NAMESPACES, run
from raftq.selftest.chaos.harness.middlebox import Silence
from raftq.selftest.chaos.harness.switch import LinkRule, Rules, mac_of

CUT: Final = LinkRule(loss=1.0)

_PREFIX: Final = "10.77.0."

HARNESS: Final = "run"

_DEVICE_BYTES: Final = 1_500


class NamespaceNetwork:
    """The namespaces and the switch. The harness has its own port on the switch."""

    def __init__(self, names: list[str]) -> None:
        self._names = names
        self._ports = [*names, HARNESS]
        self._rules: Rules = {}
        self._switch = subprocess.Popen(
            [*module_command("raftq.selftest.chaos.harness.switch"), *self._ports],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        self._expect_reply("ready")
        for number, name in enumerate(self._ports, 1):
            self._join(number, name)

    def address(self, name: str) -> str:
        return f"{_PREFIX}{self._ports.index(name) + 1}"

    def prefix(self, name: str) -> list[str]:
        """Return the command prefix that runs a program in a node's namespace."""
        return ["nsenter", f"--net={NAMED_NAMESPACES / name}"]

    def _join(self, number: int, name: str) -> None:
        inside: list[str] = []
        if name != HARNESS:
            run("ip", "netns", "add", name)
            run("ip", "link", "set", name, "netns", name)
            inside = self.prefix(name)
            run(*inside, "ip", "link", "set", "lo", "up")
        mac = mac_of(number).hex(":")
        run(*inside, "ip", "link", "set", name, "address", mac, "mtu", str(_DEVICE_BYTES))
        run(*inside, "ip", "address", "add", f"{_PREFIX}{number}/24", "dev", name)
        run(*inside, "ip", "link", "set", name, "up")
        for other, port in enumerate(self._ports, 1):
            if port != name:  # A dynamic ARP entry would stay failed long after a partition heals.
                neighbour = (f"{_PREFIX}{other}", "lladdr", mac_of(other).hex(":"))
                run(*inside, "ip", "neigh", "add", *neighbour, "dev", name, "nud", "permanent")

    def set_links(self, links: Iterable[tuple[str, str]], rule: LinkRule) -> None:
        for source, target in links:
            self._rules[f"{source}>{target}"] = rule
        self._send(self._rules)

    def separate(self, *groups: list[str]) -> None:
        """Drop all frames between nodes of different groups."""
        sides = permutations(groups, 2)
        self.set_links([link for ours, theirs in sides for link in product(ours, theirs)], CUT)

    def unplug(self, name: str) -> None:
        """Disconnect a node from all others and from the harness."""
        self.separate([name], [other for other in self._ports if other != name])

    def plug(self, name: str) -> None:
        self._rules = {
            link: rule for link, rule in self._rules.items() if name not in link.split(">")
        }
        self._send(self._rules)

    def impair(self, rule: LinkRule) -> None:
        self.set_links(permutations(self._names, 2), rule)

    def silence_connections(self, silence: Silence) -> None:
        """Make the open connections between namespaces carry nothing, even after `heal`."""
        self._send(silence)

    def heal(self) -> None:
        self._rules.clear()
        self._send(self._rules)

    def _send(self, command: Rules | Silence) -> None:
        assert self._switch.stdin is not None
        self._switch.stdin.write(msgspec.json.encode(command) + b"\n")
        self._switch.stdin.flush()
        self._expect_reply("ok")

    def _expect_reply(self, expected: str) -> None:
        assert self._switch.stdout is not None
        reply = self._switch.stdout.readline().decode().strip()
        if reply != expected:
            raise RuntimeError(f"the switch replied {reply!r} instead of {expected!r}")

    def close(self) -> None:
        self._switch.communicate(timeout=10)  # It exits when its input is closed.
        for name in self._names:
            run("ip", "netns", "delete", name)

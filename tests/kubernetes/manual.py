"""Reads the commands of the manual's page on Kubernetes, so that the tests can run them."""

import re
import textwrap

from tests.support.deployment.files import ROOT


def shell_blocks(markdown):
    blocks = re.findall(r"^ *```sh\n(.*?)^ *```", markdown, re.DOTALL | re.MULTILINE)
    return [textwrap.dedent(block) for block in blocks]


def commands_under(heading):
    """Return the shell blocks between a heading and the next one."""
    page = (ROOT / "docs/operating/kubernetes.md").read_text()
    (section,) = (part for part in re.split(r"\n##+ ", page) if part.startswith(f"{heading}\n"))
    return shell_blocks(section)

"""The version number identifies the formats, so that operators and image tags can rely on it."""

import re
import tomllib

import pytest
from tests.generators.public_api import ROOT
from tests.support.compatibility.released import RELEASES, unpack

VERSION = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
FORMAT = re.compile(r"^(\w*(?:VERSION|FORMAT))(?:: \S+)? = (\d+)$", re.M)


def formats_in(root):
    """Return the name and number of every format or protocol version that the source declares."""
    paths = [x for y in ("client", "cluster", "storage") for x in root.glob(f"{y}/raftq/**/*.py")]
    return sorted(declared for path in paths for declared in FORMAT.findall(path.read_text()))


@pytest.mark.parametrize("commit", RELEASES)
def test_other_formats_than_those_of_a_release_need_another_version(commit):
    release = unpack(commit)
    current, released = formats_in(ROOT), formats_in(release.directory)
    assert {"ENTRY_VERSION", "SNAPSHOT_FORMAT_VERSION"} <= dict(current).keys() & dict(released)
    if release.version == VERSION:
        assert current == released, "raise the version in pyproject.toml"


def test_the_chart_the_images_and_the_changelog_have_the_version():
    paths = [*ROOT.glob("deploy/**/*.yaml"), *ROOT.glob("docs/operating/*.md")]
    tag = re.compile(r'(?:raftq:|^appVersion: "|^version: )(\d+\.\d+\.\d+)', re.M)
    assert {version for path in paths for version in tag.findall(path.read_text())} == {VERSION}
    assert f"\n## {VERSION}\n" in (ROOT / "docs/changelog.md").read_text()

"""The pinned versions agree with pyproject.toml and with each other."""

import tomllib

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from tests.support.manual import ROOT

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]


def pins(path):
    lines = (ROOT / path).read_text().splitlines()
    parsed = [Requirement(line) for line in lines if not line.startswith("#")]
    return {(each.name, str(each.specifier).removeprefix("==")) for each in parsed}


def test_every_dependency_is_pinned_to_an_allowed_version():
    pinned = pins("requirements-dev.txt")
    for line in [*PROJECT["dependencies"], *PROJECT["optional-dependencies"]["dev"]]:
        wanted = Requirement(line)
        versions = [version for name, version in pinned if name == canonicalize_name(wanted.name)]
        assert versions and all(each in wanted.specifier for each in versions), "run `make lock`"


def test_the_image_has_the_versions_that_the_tests_use():
    image = pins("deploy/requirements.txt")
    assert image <= pins("requirements-dev.txt"), "run `make lock`"
    needed = {canonicalize_name(Requirement(line).name) for line in PROJECT["dependencies"]}
    assert needed <= {name for name, _ in image}, "run `make lock`"

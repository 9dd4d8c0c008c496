"""The pinned versions agree with pyproject.toml and with each other."""

import re
import tomllib

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from tests.support.documentation.manual import ROOT

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
LINUX = {"sys_platform": "linux", "platform_machine": "x86_64"}
INTEL_MAC = {"sys_platform": "darwin", "platform_machine": "x86_64"}
ARM_MAC = {"sys_platform": "darwin", "platform_machine": "arm64"}


def requirements(lines, platform):
    parsed = [Requirement(line) for line in lines if not line.startswith("#")]
    return [each for each in parsed if each.marker is None or each.marker.evaluate(platform)]


def pins(path, platform=LINUX):
    parsed = requirements((ROOT / path).read_text().splitlines(), platform)
    return {(each.name, str(each.specifier).removeprefix("==")) for each in parsed}


@pytest.mark.parametrize("platform", [LINUX, INTEL_MAC, ARM_MAC])
def test_every_dependency_is_pinned_to_an_allowed_version(platform):
    pinned = pins("requirements-dev.txt", platform)
    extras = PROJECT["optional-dependencies"]
    lines = {*PROJECT["dependencies"], *extras["dev"], *extras["test"]} - {"raftq[test]"}
    for wanted in requirements(lines, platform):
        versions = [version for name, version in pinned if name == canonicalize_name(wanted.name)]
        assert versions and all(each in wanted.specifier for each in versions), "run `make lock`"


@pytest.mark.parametrize("platform", [LINUX, INTEL_MAC, ARM_MAC])
def test_only_intel_macs_are_held_at_the_last_cryptography_with_a_wheel(platform):
    wanted = requirements(PROJECT["dependencies"], platform)
    allowed = [each.specifier for each in wanted if each.name == "cryptography"]
    assert all("48.0.1" in each for each in allowed)
    assert all("49.0.0" in each for each in allowed) == (platform != INTEL_MAC)


def test_the_image_has_the_versions_that_the_tests_use():
    image = pins("deploy/requirements.txt")
    assert image <= pins("requirements-dev.txt"), "run `make lock`"
    needed = {canonicalize_name(Requirement(line).name) for line in PROJECT["dependencies"]}
    assert needed <= {name for name, _ in image}, "run `make lock`"


def test_the_check_of_the_bounds_names_only_tests_that_exist():
    """CI runs it only when a dependency changes, so a renamed test would go unnoticed."""
    tests = re.findall(r"(tests/\S+\.py)::(\w+)", (ROOT / ".ci/bounds").read_text())
    missing = [name for path, name in tests if f"def {name}(" not in (ROOT / path).read_text()]
    assert tests and not missing

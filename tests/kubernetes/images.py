"""Builds the images of the temporary cluster without a registry, and caches them in build/."""

import hashlib
import shutil
import subprocess

from tests.kubernetes.sandbox import open_sandbox
from tests.support.deployment.compose_project import ROOT, fetch_base, fetch_wheels

RAFTQ_IMAGE = "localhost/raftq:test"
PAUSE_IMAGE = "localhost/pause:test"
_BASE_IMAGE = "localhost/raftq-base:test"
_CACHE = ROOT / "build" / "kubernetes-test"
_SOURCES = (
    "deploy/Dockerfile", "deploy/requirements.txt", "pyproject.toml", "README.md", "hatch_build.py",
    "cluster/raftq", "storage/raftq", "client/raftq", "client/startup",
)  # fmt: skip
_BUILDAH = ("buildah", "--storage-driver=vfs")
_BASE_DOCKERFILE = "FROM scratch\nADD base.tar /\n"
_PAUSE_DOCKERFILE = 'FROM scratch\nCOPY catatonit /\nUSER 65535\nENTRYPOINT ["/catatonit", "-P"]\n'


def image_archives():
    """Return the archives of raftq's image and the pause image, built from the working tree."""
    listing = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", *_SOURCES]
    listed = subprocess.check_output(listing, cwd=ROOT, text=True).split("\0")
    sources = sorted(name for name in listed if (ROOT / name).is_file())
    digest = hashlib.sha256()
    for name in sources:
        digest.update(name.encode() + hashlib.sha256((ROOT / name).read_bytes()).digest())
    directory = _CACHE / digest.hexdigest()[:16]
    if not directory.exists():
        shutil.rmtree(_CACHE, ignore_errors=True)
        unfinished = _CACHE / "unfinished"
        unfinished.mkdir(parents=True)
        _build_images(sources, unfinished)
        unfinished.rename(directory)
    return sorted(directory.iterdir())


def _build_images(sources, destination):
    """Build deploy/Dockerfile unchanged, in the way that deploy/offline/README.md describes."""
    with open_sandbox("builder") as sandbox:
        sandbox.share(fetch_base(), "base/base.tar")
        _build(sandbox, _BASE_IMAGE, sandbox.write("base/Dockerfile", _BASE_DOCKERFILE))

        for name in sources:
            sandbox.share(ROOT / name, f"raftq/{name}")
        for wheel in fetch_wheels().iterdir():
            sandbox.share(wheel, f"raftq/deploy/offline/wheels/{wheel.name}")
        _build(
            sandbox,
            RAFTQ_IMAGE,
            sandbox.share(ROOT / "deploy/Dockerfile", "raftq/Dockerfile"),
            f"--build-arg=BASE={_BASE_IMAGE}",
            "--build-arg=PIP_NO_INDEX=1",
            "--build-arg=PIP_FIND_LINKS=/offline",
        )

        sandbox.share(shutil.which("catatonit"), "pause/catatonit")
        _build(sandbox, PAUSE_IMAGE, sandbox.write("pause/Dockerfile", _PAUSE_DOCKERFILE))

        for name, image in (("raftq.tar", RAFTQ_IMAGE), ("pause.tar", PAUSE_IMAGE)):
            archive = sandbox.directory / name
            sandbox.run(*_BUILDAH, "push", image, f"docker-archive:{archive}:{image}")
            shutil.copy(archive, destination)


def _build(sandbox, image, dockerfile, *options):
    isolated = ["--isolation=chroot", "--pull-never", "--format=docker"]
    sandbox.run(*_BUILDAH, "build", *isolated, f"--tag={image}", *options, dockerfile.parent)

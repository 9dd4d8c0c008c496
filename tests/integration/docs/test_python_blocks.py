"""Every Python block of the documentation passes the type checker, whether or not a test runs it.

Each page becomes a package, so that one run of mypy checks them all.
"""

import os
import re
import subprocess
import sys

from tests.support.documentation.manual import DOCS, DOCUMENTS, EXCERPTS, Page

CONFIGURATION = """
[mypy]
strict = True
[mypy-asyncpg,celery.*,django_dramatiq.*,sentry_sdk]
ignore_missing_imports = True
# Dramatiq's types do not know that a pipeline supplies an argument. Another test runs this program.
[mypy-integrations_dramatiq_md.program_0]
disable_error_code = call-arg
"""
STRICT_PAGES = ("guide/", "reference/events.md")
# Calls are still checked. Only the runnable examples of the strict pages must annotate functions.
LENIENT = (
    "# mypy: allow-untyped-defs, allow-incomplete-defs, allow-untyped-calls, "
    "allow-untyped-decorators, allow-subclassing-any\n"
)
# What the `py` fragments of a page assume, besides the contents of the page's first file.
CONTEXT = {
    "development/simulator.md": """
import asyncio
from raftq.selftest.simulation.harness.cluster import SimCluster
from raftq.selftest.simulation.scenarios.cluster_faults import crash, the_leader
""",
    "integrations/migrating.md": "import celery\napp = celery.Celery()\n",
}


def modules_of(page, package):
    """Return the source of each module of a page's package."""
    modules = {}
    is_strict = page.name.startswith(STRICT_PAGES)
    for name, source in page.files.items():
        modules[name] = source if is_strict else LENIENT + source
    for number, source in enumerate(page.programs):
        modules[f"program_{number}.py"] = source if is_strict else LENIENT + source
    names = [name.removesuffix(".py").replace("/", ".") for name in page.files]
    context = CONTEXT.get(page.name) or "".join(f"from {name} import *\n" for name in names[:1])
    for number, source in enumerate(page.blocks("py")):
        modules[f"fragment_{number}.py"] = LENIENT + context + source
    for top in {name.partition(".")[0] for name in names}:
        for name, source in modules.items():
            source = re.sub(rf"\bfrom {top}\b", f"from {package}.{top}", source)
            modules[name] = re.sub(
                rf"^import {top}(?= as |$)", f"from {package} import {top}", source, flags=re.M
            )
    return modules


def save(page, directory):
    package = re.sub(r"\W+", "_", page.name).strip("_")
    for name, source in modules_of(page, package).items():
        path = directory / package / name
        path.parent.mkdir(parents=True, exist_ok=True)
        (directory / package / "__init__.py").touch()
        (path.parent / "__init__.py").touch()
        path.write_text(source, "utf-8")


def test_every_block_passes_the_type_checker(tmp_path):
    (tmp_path / "mypy.ini").write_text(CONFIGURATION)
    for path in DOCUMENTS:
        if (name := os.path.relpath(path, DOCS)) not in EXCERPTS:
            save(Page(name), tmp_path)
    assert list(tmp_path.glob("*/fragment_0.py")) and list(tmp_path.glob("*/program_0.py"))
    command = [sys.executable, "-m", "mypy", "."]
    finished = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert finished.returncode == 0, finished.stdout + finished.stderr


def test_no_block_escapes_by_its_indentation_or_its_language_tag():
    for path in DOCUMENTS:
        fences = re.findall(r"^[ >]*(?:```|~~~) *py.*$", path.read_text("utf-8"), re.M | re.I)
        assert set(fences) <= {"```python", "```py"}, path

"""The responses that the release recorded or documented have at most gained fields.

Its own tests compare whole conversations exactly, so excusing one new field would excuse anything.
"""

import ast
import re
import tomllib

import pytest
from tests.support.compatibility import conversations, shell_conversation
from tests.support.documentation import http_examples
from tests.support.documentation.manual import DOCS, ROOT

import raftq
from raftq.local_cluster import LocalCluster


def exchanges(text):
    return [exchange.strip().splitlines() for exchange in re.split(r"(?m)^> ", text)[1:]]


def parse(line):
    """Parse JSON or a Python literal, with placeholders such as `<hash>`."""
    return ast.parse(re.sub(r"<(\w+)>", r"_\1_", line), mode="eval").body


def fields(node):
    return dict(zip(map(ast.unparse, node.keys), node.values, strict=True))


def assert_extends(today, recorded, is_native):
    if type(today) is type(recorded) is ast.Dict:
        for name, value in fields(recorded).items():
            assert_extends(fields(today)[name], value, is_native)
    elif type(today) is type(recorded) is ast.List:
        # A native struct is an array that may grow. Unlike a list, it has items of several types.
        kinds = {type(getattr(item, "value", item)) for item in recorded.elts}
        items = today.elts[: len(recorded.elts)] if is_native and len(kinds) > 1 else today.elts
        for pair in zip(items, recorded.elts, strict=True):
            assert_extends(*pair, is_native)
    elif ast.unparse(recorded) == "_bytes_" and type(today) is ast.Constant:
        assert type(today.value) is int  # The release masks this number only as the last field.
    else:
        assert ast.unparse(today) == ast.unparse(recorded)


@pytest.fixture(scope="module")
def today():
    texts = conversations.conversations() | {"shell.txt": shell_conversation.conversation()}
    return {name: exchanges(text) for name, text in texts.items()}


@pytest.mark.parametrize(
    ("name", "index", "recorded"),
    [
        pytest.param(path.name, index, lines, id=f"{path.stem}-{index}")
        for path in sorted(conversations.DIRECTORY.glob("*.txt"))
        for index, lines in enumerate(exchanges(path.read_text()))
        if "openapi" not in lines[0]  # It consists of descriptions and of lists that grow.
    ],
)
def test_recorded(today, name, index, recorded):
    for new, old in zip(today[name][index], recorded, strict=True):
        if new != old and old.startswith(("{", "[")):
            assert_extends(parse(new), parse(old), is_native=name == "native.txt")
        else:
            assert new == old, recorded[0]


@pytest.mark.parametrize("page", ["reference/http-api.md", "integrations/http.md"])
def test_documented(tmp_path, monkeypatch, page):
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    assert_same = http_examples.same

    def assert_documented_fields(found, documented, field=""):
        if type(found) is type(documented) is dict:
            found = {name: found[name] for name in documented}
        assert_same(found, raftq.__version__ if documented == version else documented, field)

    monkeypatch.setattr(http_examples, "same", assert_documented_fields)
    with LocalCluster(tmp_path, size=1) as cluster:
        http_examples.check_examples(DOCS / page, cluster.nodes[0])

"""The code on the FastAPI and Flask page comes from docs/examples/mailing, which has tests."""

import re

from tests.support.documentation.manual import DOCS, Page

EXAMPLES = "\n".join(path.read_text() for path in (DOCS / "examples" / "mailing").glob("*.py"))


def test_each_definition_on_the_page_is_an_excerpt_of_the_examples() -> None:
    blocks = Page("integrations/fastapi-flask.md").blocks("python")
    assert blocks
    for block in blocks:
        for definition in re.sub(r"\A# .*\n", "", block).split("\n\n\n"):
            assert definition in EXAMPLES

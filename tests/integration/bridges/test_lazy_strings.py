"""The strings of Django as the values of an App's tasks."""

import pytest

from raftq import App, InvalidArguments

functional = pytest.importorskip("django.utils.functional")
safestring = pytest.importorskip("django.utils.safestring")


def received(value):
    app = App()

    @app.task
    def echo(value):
        return value

    with app.testing() as testing:
        job = echo.enqueue(value)
        testing.run_pending()
        return job.result()


@pytest.mark.parametrize("make", [str, safestring.mark_safe])
def test_a_lazy_string_arrives_as_its_text(make):
    assert received({"subject": functional.lazy(make, str)("Welcome")}) == {"subject": "Welcome"}


def test_a_lazy_list_does_not_become_a_string():
    with pytest.raises(InvalidArguments, match=r"send list\(value\)"):
        received(functional.lazy(list, list)("ab"))


def test_the_advice_for_a_safe_string_works():
    value = safestring.mark_safe("Welcome")
    with pytest.raises(InvalidArguments, match=r"send str\.__str__\(value\)"):
        received(value)
    assert received(str.__str__(value)) == "Welcome"

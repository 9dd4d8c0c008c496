"""Converting an exception to its stored text and back."""

from typing import Any

import pytest

from raftq.app.errors.remote_error import RemoteError
from raftq.protocol import limits


class Unprintable(Exception):
    def __str__(self) -> str:
        raise ValueError


def raised(error: BaseException) -> RemoteError:
    try:
        raise error
    except BaseException as caught:
        return RemoteError.of(caught)


def test_the_text_shows_type_message_and_traceback() -> None:
    error = raised(ZeroDivisionError("division by zero"))
    first, blank, third, *_ = error.text.splitlines()
    assert (first, blank) == ("ZeroDivisionError: division by zero", "")
    assert third == "Traceback (most recent call last):"
    assert "raise error" in error.text


@pytest.mark.parametrize(
    "error",
    [
        ValueError("x"), ValueError(), ValueError("a: b"), ValueError("line\nline\n\nline"),
        KeyError("x"), Unprintable(), ExceptionGroup("two", [ValueError("a"), TypeError("b")]),
        ValueError("ä☃"),
    ],
    ids=repr,
)  # fmt: skip
def test_parsing_the_text_restores_the_error(error: Exception) -> None:
    recorded = raised(error)
    assert RemoteError.parse(recorded.text) == recorded


def test_a_message_that_looks_like_a_traceback_does_not_become_one() -> None:
    recorded = raised(ValueError("x\n\nTraceback (most recent call last):\nforged"))
    read = RemoteError.parse(recorded.text)
    assert read.message == "x\nTraceback (most recent call last):\nforged"
    assert "raise error" in read.traceback and "forged" in read.message


def test_the_type_is_a_qualified_name() -> None:
    class Local(Exception): ...

    read = RemoteError.parse(raised(Local("x")).text)
    assert read.type == f"{__name__}.{Local.__qualname__}" and "<locals>" in read.type


def test_a_long_traceback_keeps_its_newest_calls_and_a_long_message_its_beginning() -> None:
    # Use 200 functions, because Python folds repeated frames of one function.
    calls = "".join(f"def f{each}(n):\n    f{each + 1}(n)\n" for each in range(200))
    names: dict[str, Any] = {}
    exec(calls + "def f200(n):\n    raise ValueError(n)\n", names)
    with pytest.raises(ValueError) as raised:
        names["f0"]("m" * 10_000)
    recorded = RemoteError.of(raised.value)
    assert len(recorded.traceback) > len(recorded.text) == limits.ERROR_TEXT_CHARACTERS_MAX
    read = RemoteError.parse(recorded.text)
    assert read.message.startswith("mmm") and read.message.endswith("…")
    assert read.traceback.startswith("Traceback (most recent call last):\n  …\n")
    assert read.traceback.rstrip().endswith("m")


def test_invalid_unicode_is_replaced() -> None:
    assert raised(ValueError("a\ud800b")).text.startswith("ValueError: a?b")


@pytest.mark.parametrize(
    "text", ["", "lease ran out (worker w: 1)", ": x", "\n", "7up: x", "a b: c"]
)
def test_a_reason_without_an_exception_has_no_type(text: str) -> None:
    assert RemoteError.parse(text) == RemoteError("", text)


def test_raftq_frames_are_omitted() -> None:
    error = raised(ValueError("x"))
    assert "raftq/worker" not in error.text
    from raftq.app.errors import UnreadablePayload
    from raftq.app.serialization.envelope import unpack

    with pytest.raises(UnreadablePayload) as unreadable:
        unpack(b"")
    calls = unreadable.value.__traceback__
    assert calls is not None
    ours = unreadable.value.with_traceback(calls.tb_next)
    assert RemoteError.of(ours).traceback == ""

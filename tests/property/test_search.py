"""A search finds a string by its own text, whether its task waits or has finished."""

import unicodedata

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.support.examples import examples
from tests.support.real_nodes.history import payload
from tests.support.real_nodes.searches import searched

from raftq.protocol.search.query import FOLDED_TO_ASCII

_PARTS = [
    *"'\"\\\n\t\0 %_*?[]{}()<>,:=.-…;`^017abnsİ\u0131ßςΣéй\u200c\u0301\u0307\u0338\u037e\x1f",
    *FOLDED_TO_ASCII,
    *("17", "to", "to=", "***", "<5 bytes>", "ss"),
]
texts = st.lists(st.sampled_from(_PARTS), max_size=10).map("".join) | st.text(max_size=20)
values = st.recursive(
    texts | st.integers(-20, 200) | st.sampled_from([17.0, 1.7, None, "x" * 600, [17] * 200]),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(texts, inner, max_size=2),
    max_leaves=3,
)


@settings(max_examples=examples(40))
@given(texts, st.sampled_from([17, "it's", "x" * 600, [["a"]] * 200]))
def test_a_string_argument_is_found_by_its_own_text(text, other):
    calls = [
        payload("f", text),
        payload("f", other, text),
        payload("f", other, to=text),
        payload("f", [{"key": text}]),
        payload("f", {text: None}),
    ]
    spellings = [text, unicodedata.normalize("NFD", text), unicodedata.normalize("NFC", text)]
    assert searched(calls, spellings) == {each: [0, 1, 2, 3, 4] for each in spellings}


@pytest.mark.slow
@settings(max_examples=examples(40))
@given(st.lists(st.tuples(values, values), min_size=1, max_size=8), st.lists(texts, max_size=5))
def test_waiting_and_finished_tasks_give_the_same_answer(pairs, queries):
    strings = [each[:30] for pair in pairs for each in pair if isinstance(each, str)]
    for each in strings:
        queries = [*queries, each.upper(), each[1:-1], f"to={each}", f'to="{each}"', repr(each)]
    searched([payload("f", first, to=second) for first, second in pairs], [*queries, *_PARTS])

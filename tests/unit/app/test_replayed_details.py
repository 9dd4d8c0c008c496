"""Which details of a step's exception a replay can use, and which are never stored."""

import enum
from collections import OrderedDict
from dataclasses import dataclass

import pytest
from tests.support.replays import Down, run_out

from raftq import App, current

MISSING = object()


@dataclass
class Request:
    headers: object = None
    token: object = None


class Mode(enum.Flag):
    READ = 1
    WRITE = 2


class Lines(list):
    pass


class Tags(set):
    pass


class HttpError(Exception):
    def __repr__(self):
        return "HttpError(headers={'Authorization': 'hunter2'})"


def replayed(error, read):
    """Return what `read` finds in a replayed exception, or MISSING if that ends the task."""
    app, seen = App(backoff=0), []

    def fail():
        raise error

    @app.durable
    def task():
        try:
            current().step("fail", fail)
        except Exception as caught:
            current().sleep("replay", "1m")
            assert caught is not error
            seen.append(read(caught))

    with app.testing() as testing:
        job = task.enqueue()
        if run_out(testing, job) == "done":
            return seen[0]
        assert "cannot be replayed" in job.status().errors[-1]
        assert "cannot be replayed" in job.steps().divergence
        return MISSING


def with_detail(detail):
    error = Down()
    error.detail = detail
    return error


@pytest.mark.parametrize(
    "detail",
    [
        Mode.READ | Mode.WRITE,
        Lines([1, 2]),
        Tags({1}),
        [-(2**63) - 1, -(2**63), 2**63 - 1, 2**63, 2**64],
        {"token": "the exception's own data"},
        Request({"Accept": "json", 1: 2}, token=False),
        Request([(), ("Vary", "Cookie")]),
    ],
)
def test_detail_keeps_its_value_and_type(detail):
    restored = replayed(with_detail(detail), lambda error: error.detail)
    assert (restored, type(restored)) == (detail, type(detail))


@pytest.mark.parametrize("collection", [dict, OrderedDict, list])
@pytest.mark.parametrize("name", ["Authorization", b"x-api-key"])
def test_credential_in_the_headers_of_a_request_is_not_stored(collection, name):
    error = with_detail(Request(collection([("Accept", "json"), (name, "hunter2")])))
    assert replayed(error, lambda error: dict(error.detail.headers)["Accept"]) == "json"
    assert replayed(error, lambda error: dict(error.detail.headers)[name].upper()) is MISSING


def test_credential_in_an_attribute_of_a_request_is_not_stored():
    error = with_detail(Request(token="hunter2"))
    assert replayed(error, lambda error: error.detail.token) is MISSING


def test_repr_is_not_stored_if_it_reveals_more_credentials_than_the_message():
    assert replayed(HttpError("denied"), str) == "denied"
    assert replayed(HttpError("denied"), repr) is MISSING
    assert replayed(Down({"token": "required"}), repr) == "Down({'token': 'required'})"


def test_object_of_an_attribute_error_is_not_stored():
    error = AttributeError("no size", name="size", obj=["private"])
    assert replayed(error, lambda error: error.name) == "size"
    assert replayed(error, lambda error: error.obj[0]) is MISSING


def test_huge_collection_is_left_out_and_the_other_details_are_kept():
    error = with_detail([list(range(40_000)), "small"])
    assert replayed(error, lambda error: error.detail[1]) == "small"


@pytest.mark.parametrize("is_suppressed", [False, True])
def test_context_is_kept_and_stays_suppressed_or_visible(is_suppressed):
    error = Down()
    error.__context__, error.__suppress_context__ = KeyError("first"), is_suppressed
    restored = replayed(error, lambda error: error)
    assert (restored.__context__.args, restored.__suppress_context__) == (("first",), is_suppressed)

"""The OpenAPI document has every route, every field, and nothing else."""

import json
import re
import shutil
import subprocess
from typing import Any

import msgspec
import pytest

from raftq.protocol import limits
from raftq.protocol.options import TaskFilter
from raftq.server.access.authentication import _OPEN_PATHS
from raftq.server.http.application import ROUTES
from raftq.server.http.handler import Handler
from raftq.server.http.openapi import document
from raftq.server.http.operations import ENDPOINTS
from raftq.server.http.problems import CODES

DOCUMENT = document("1.2.3")
VALUES = {"{queue}": "q", "{token}": "7", "{id}": "x"}
METHODS = ("get", "post", "put", "delete", "patch")


def _concrete(path: str) -> str:
    for name, value in VALUES.items():
        path = path.replace(name, value)
    return path


def _references(value: object) -> set[str]:
    return set(
        re.findall(r'"\$ref":"#/components/schemas/(\w+)"', msgspec.json.encode(value).decode())
    )


def _methods(handler: type[Any], arguments: dict[str, Any]) -> set[str]:
    if "endpoints" in arguments:
        return {method.lower() for method in arguments["endpoints"]}
    return {name for name in METHODS if name in vars(handler)}


def test_every_documented_path_has_one_route_with_its_methods() -> None:
    assert len(DOCUMENT["paths"]) == len(ROUTES)
    for path, methods in DOCUMENT["paths"].items():
        matching = [
            arguments for pattern, *arguments in ROUTES if re.fullmatch(pattern, _concrete(path))
        ]
        assert len(matching) == 1, path
        assert set(methods) == _methods(*matching[0]), path


def test_every_reference_leads_somewhere_and_every_schema_is_used() -> None:
    schemas = DOCUMENT["components"]["schemas"]
    assert _references(DOCUMENT) == set(schemas)


@pytest.mark.parametrize("path", DOCUMENT["paths"])
def test_every_path_declares_its_parameters_and_answers(path: str) -> None:
    for operation in DOCUMENT["paths"][path].values():
        declared = {each["name"] for each in operation["parameters"] if each["in"] == "path"}
        assert declared == set(re.findall(r"\{(\w+)\}", path))
        assert set(operation["responses"]) - {"200", "201"} == {"default"}
        assert operation["summary"]


def test_the_documented_query_parameters_are_the_accepted_ones() -> None:
    for pattern, kind, arguments in ROUTES:
        path = next(path for path in DOCUMENT["paths"] if re.fullmatch(pattern, _concrete(path)))
        assert issubclass(kind, Handler)
        for method, operation in DOCUMENT["paths"][path].items():
            declared = {each["name"] for each in operation["parameters"] if each["in"] == "query"}
            by = arguments["endpoints"][method.upper()] if "endpoints" in arguments else kind
            assert by.parameters is None or declared == by.parameters, (path, method)
            assert all(each["schema"] for each in operation["parameters"])


def test_the_document_rejects_what_the_types_reject() -> None:
    schemas: dict[str, Any] = DOCUMENT["components"]["schemas"]
    kinds = {each.body for each in ENDPOINTS if each.body is not None} | {TaskFilter}
    for kind in kinds:
        schema = schemas[kind.__name__]
        assert set(schema["properties"]) == set(kind.__struct_fields__)
        assert schema["additionalProperties"] is False
    task = schemas["TaskBody"]["properties"]
    assert (task["priority"]["minimum"], task["priority"]["maximum"]) == (0, limits.PRIORITY_MAX)
    assert schemas["FailBody"]["required"] == ["error"]
    assert schemas["LeaseBody"]["required"] == ["worker"]
    assert schemas["Problem"]["properties"]["code"]["enum"] == CODES


def test_the_document_has_the_version() -> None:
    assert DOCUMENT["openapi"] == "3.1.0"
    assert DOCUMENT["info"] == {"title": "raftq", "version": "1.2.3"}


@pytest.mark.slow
def test_every_schema_is_valid_json_schema() -> None:
    from jsonschema import Draft202012Validator

    for schema in DOCUMENT["components"]["schemas"].values():
        Draft202012Validator.check_schema(schema)


@pytest.mark.slow
def test_patterns_are_those_of_ecmascript() -> None:
    """JSON Schema Core 2020-12, section 6.4: ECMA-262, with the flag `u`."""
    found = re.findall(r'"pattern": ("(?:[^"\\]|\\.)*")', json.dumps(DOCUMENT))
    patterns = sorted({json.loads(each) for each in found})
    assert patterns and not [each for each in patterns if re.search(r"\\[AZz]", each)]
    if shutil.which("node") is None:
        pytest.skip("needs Node.js")
    program = f"""for (const pattern of {json.dumps(patterns)})
        console.log(...["17", "17\\n"].map(name => RegExp(pattern, "u").test(name)))"""
    output = subprocess.check_output(["node", "-e", program], text=True)
    assert output == "true false\n" * len(patterns)


def test_a_body_is_required_if_an_empty_one_is_rejected() -> None:
    """OpenAPI 3.1, Request Body Object: `required` defaults to false."""
    for each in [each for each in ENDPOINTS if each.body is not None]:
        if DOCUMENT["paths"][each.path][each.method.lower()]["requestBody"]["required"]:
            with pytest.raises(msgspec.ValidationError):
                msgspec.json.decode(b"{}", type=each.body)
        else:
            msgspec.json.decode(b"{}", type=each.body)


def test_the_token_is_declared_where_it_is_required() -> None:
    """OpenAPI 3.1, Security Requirement Object."""
    ((name, scheme),) = DOCUMENT["components"]["securitySchemes"].items()
    assert (scheme["type"], scheme["scheme"]) == ("http", "bearer")
    for path, methods in DOCUMENT["paths"].items():
        for operation in methods.values():
            is_asked = {name: []} in operation.get("security", DOCUMENT["security"])
            assert is_asked == (path not in _OPEN_PATHS), path


def test_every_operation_has_its_own_id() -> None:
    ids = [each["operationId"] for path in DOCUMENT["paths"].values() for each in path.values()]
    assert len(set(ids)) == len(ids)
    assert all(re.fullmatch("[a-z][A-Za-z]+", each) for each in ids)


def test_no_schema_misleads_a_generator() -> None:
    """openapi-typescript requires a property with a default, and takes a bare object for empty."""

    def check(part: dict[str, Any]) -> dict[str, Any]:
        assert "default" not in part or "200" in part or "201" in part, part
        if part.get("type") == "object":
            assert part.keys() & {"properties", "additionalProperties"}, part
        if part.get("type") == "array":
            assert "items" in part, part
        return part

    json.loads(json.dumps(DOCUMENT), object_hook=check)
    assert DOCUMENT["components"]["schemas"]["LeaseBody"]["properties"]["count"]["x-default"] == 1

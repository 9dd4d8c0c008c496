"""The command line converts plain values exactly as Typer's validators do."""

from itertools import product

import pytest
import typer
from tests.support.command_tree import commands

from raftq.cli.plain_values import NOT_PLAIN, TYPER_VERSIONS, plain_value

TEXTS = ["", " a ", "é\udcff", "0", "1", "007", "9", "10", "-1", "+1", " 1", "1_0", "1.0", "٣", "²"]
TEXTS += ["65501", "9" * 18, "9" * 5_000, "stale", "STALE", "hour", "True"]


@pytest.mark.only_if(typer.__version__.startswith(TYPER_VERSIONS), reason="needs a known Typer")
def test_a_plain_value_equals_the_validated_one():
    from typer._coercion import build_runtime_param

    context = typer.Context(commands()["enqueue"])
    kinds = {}
    for command in commands().values():
        for parameter in command.params:
            descriptor = parameter.type_descriptor
            settings = descriptor.parameter_info
            kind = (descriptor.annotation, settings.min, settings.max, parameter.nargs)
            kinds[*kind, str(parameter.default)] = parameter
    plain_types = set()
    for parameter, text in product(kinds.values(), TEXTS):
        is_list = parameter.multiple or parameter.nargs == -1
        for value in (None, parameter.default, (text, text) if is_list else text):
            if (plain := plain_value(value, parameter)) is not NOT_PLAIN:
                validator = build_runtime_param(parameter.type_descriptor)
                validated = validator.coerce(value, parameter, context)
                assert (type(plain), plain) == (type(validated), validated), parameter.name
                plain_types.add(type(plain).__name__)
    assert plain_types >= {"str", "int", "list", "Consistency", "NoneType"}

"""Writes and reads generated values with the version of raftq that runs this program.

Its input has the bytes that another version wrote, and its output has what this one writes and
what it reads from both. A value that cannot be written or read is None.
"""

import json
import sys
import warnings
from pathlib import Path

sys.path.append(str(Path(__file__).parents[2] / "values"))

from generated_values import Generator, described

from raftq.worker import App

try:
    from raftq.app.serialization import step_values
    from raftq.app.serialization.secrets import NO_SECRETS
except ImportError:  # The first two releases have neither steps nor signals.
    step_values = None


def _routes(annotation):
    """Return the functions that write and read a value on each of its routes."""

    def function(value): ...

    def untyped(value): ...

    function.__annotations__ = {"value": annotation, "return": annotation}
    app = App()
    task, other = app.task(name="task")(function), app.task(name="other")(untyped)
    routes = {
        "argument": (
            lambda value: task.payload((value,), {}, {}),
            lambda stored: task.decode_arguments(stored)[0][0],
        ),
        "result": (task.encode_result, task.decode_result),
        "result without a type": (task.encode_result, other.decode_result),
    }
    if step_values is not None:
        typed = step_values.ValueType(app.serializer, annotation)
        plain = step_values.signal_type(app.serializer, object)

        def send(value):
            return step_values.encode_signal(app.serializer, "go", value)

        routes["step"] = (
            lambda value: typed.encode("step", value, "task", NO_SECRETS),
            lambda stored: typed.decode(stored, "step", "step"),
        )
        routes["signal"] = (send, lambda stored: typed.decode(stored, "signal", "go"))
        routes["signal without a type"] = (
            send,
            lambda stored: plain.decode(stored, "signal", "go"),
        )
    return routes


def _outcome(value, write, read, foreign):
    def attempt(stored):
        try:
            return described(read(bytes.fromhex(stored)), with_set_fields=False)
        except Exception:
            return None

    try:
        stored = write(value).hex()
    except Exception:
        stored = None
    given = described(value, with_set_fields=False)
    return {"given": given, "stored": stored, "own": attempt(stored), "foreign": attempt(foreign)}


def outcomes(seeds, foreign):
    table = {}
    for seed in range(seeds):
        annotation, make = Generator(seed, is_released=True).any(depth=2)
        value = make()
        for route, (write, read) in _routes(annotation).items():
            name = f"{route}/{seed}"
            table[name] = _outcome(value, write, read, foreign.get(name))
    return table


if __name__ == "__main__":
    warnings.simplefilter("ignore")
    json.dump(outcomes(**json.load(sys.stdin)), sys.stdout)

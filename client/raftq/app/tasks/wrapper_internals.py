"""Adapter for the parameters of a wrapper's own code.

`inspect.signature` cannot ignore a `__signature__` that `functools.wraps` has copied.
"""

import inspect
from types import FunctionType


def own_signature(function: FunctionType) -> inspect.Signature:
    """Return a function's signature as it was written, but without annotations."""
    bare = FunctionType(function.__code__, {}, None, function.__defaults__, function.__closure__)
    bare.__kwdefaults__ = function.__kwdefaults__
    return inspect.signature(bare)

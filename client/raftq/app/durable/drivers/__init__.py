"""How an operation calls a function and sends a request, in blocking and in async code."""

"""The Python side of the example. Start its worker with `raftq worker polyglot:app -q python`."""

from raftq import App

app = App()


@app.task(queue="python")
def greet(name: str, excited: bool = False) -> dict[str, str]:
    return {"greeting": f"Hello, {name}{'!' if excited else '.'}"}


# These only declare the names and types of the tasks that worker.ts runs.
@app.task(queue="node")
def split(text: str, separator: str = " ") -> list[str]:
    raise NotImplementedError


@app.task(queue="node")
def wait_for_file(path: str) -> None:
    raise NotImplementedError


@app.task(queue="node")
def throw(message: str) -> None:
    raise NotImplementedError


if __name__ == "__main__":
    print(split.enqueue("a,b", separator=",").result(timeout="30s"))

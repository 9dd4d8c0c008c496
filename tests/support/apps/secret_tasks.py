"""Tasks of each kind that quote their secret argument wherever they can."""

import logging

from raftq import App, Secret
from raftq.worker import current

app = App()
log = logging.getLogger("secret_tasks")


def leak(key):
    current().progress({"step": f"using {key}", "done": 1})
    log.warning("using %s", key, extra={"details": {"key": key}})
    try:
        raise ExceptionGroup("several", [KeyError(key), ValueError(f"truncated {key[:200]}")])
    except ExceptionGroup as cause:
        log.exception("handled")
        error = RuntimeError(f"rejected {key}")
        error.add_note(f"note {key}")
        raise error from cause


@app.task(name="async", attempts_max=1)
async def on_the_loop(key: Secret[str]) -> None:
    leak(key)


@app.task(name="thread", attempts_max=1)
def in_a_thread(key: Secret[str]) -> None:
    leak(key)


@app.task(name="process", attempts_max=1, execution="process")
def in_a_process(key: Secret[str]) -> None:
    leak(key)

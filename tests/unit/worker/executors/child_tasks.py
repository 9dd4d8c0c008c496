"""Tasks that report to their worker from a child process."""

import os
import signal

from raftq import App, current

app = App()


@app.task(execution="process")
def report(fails: bool) -> None:
    run = current()
    run.progress("halfway")
    run.follow_up(report.s(False))
    for word in ("one", "two", "three"):
        run.emit("word", word)
    if fails:
        raise ValueError("bad")


@app.task(execution="process")
def log_and_crash() -> None:
    current().logger.warning("the last line")
    os._exit(3)


@app.task(execution="process")
def has_default_signals_after_fork() -> bool:
    if not (pid := os.fork()):
        handlers = signal.getsignal(signal.SIGINT), signal.getsignal(signal.SIGTERM)
        os._exit(handlers != (signal.default_int_handler, signal.SIG_DFL))
    is_blocked = signal.SIGTERM in signal.pthread_sigmask(signal.SIG_BLOCK, [])
    return os.waitpid(pid, 0)[1] == 0 and not is_blocked

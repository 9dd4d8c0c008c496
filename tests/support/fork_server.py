"""Starts Python programs by forking a process that has already imported raftq.

Importing raftq is most of the CPU time of a node, a worker or a command in a test. A forked program
is a real process with its own command line, environment, descriptors and exit status. It differs
from a fresh one in a few ways: its modules are already loaded and are not torn down, it shares its
`hash` seed with the other programs, and its parent is the server. A test that depends on these uses
`subprocess`, or gives its module the mark `fresh_processes`.

This file is also the server's program. It must work with every released version of raftq.
"""

import atexit
import fcntl
import gc
import importlib
import io
import os
import runpy
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import suppress
from multiprocessing.connection import Connection, wait
from pathlib import Path
from types import ModuleType, SimpleNamespace

from setproctitle import setproctitle

_PRELOADED = (
    "raftq.node.main",
    "raftq.history.process",
    "raftq.cli.commands",
    "raftq.cli.commands.restore",
    "raftq.client.blocking_client",
    "raftq.worker.supervision.supervisor",
    "raftq.worker.supervision.process",
)
_STARTUP_VARIABLES = ("PYTHON", "LANG", "LC_", "LD_", "MALLOC_")
"""A process reads these only when it starts, so each combination needs its own server."""
_DESCRIPTORS_MAX = 16
_TITLE_BYTES = 4_096

_servers = {}
_lock = threading.Lock()


class Program(subprocess.Popen):
    """A `Popen` that forks a command of this Python, and starts any other command as usual.

    Args:
        prelude: Python code that runs before the program, if it is forked.
    """

    is_forking = False
    """Only pytest enables this, so the benchmarks and the soak test start programs as users do."""

    def __init__(self, command, *, prelude="", **options):
        self._prelude, self._reports = prelude, None
        self._status_lock = threading.Lock()
        super().__init__(command, **options)

    def _execute_child(self, *parameters):
        request = _request(*parameters) if self.is_forking else None
        if request is None:
            return super()._execute_child(*parameters)
        request.prelude = self._prelude
        self._fork(request)
        self._close_pipe_fds(*request.pipes)

    def _fork(self, request):
        with _lock:
            self._reports = _send(_server_for(request), request)
        self.pid = self._reports.recv()

    def poll(self):
        if self._reports is None:
            return super().poll()
        with self._status_lock:
            if self.returncode is None and self._reports.poll():
                with self._reports:
                    self.returncode = self._reports.recv()
        return self.returncode

    def wait(self, timeout=None):
        if self._reports is None:
            return super().wait(timeout)
        started_at = time.monotonic()
        while self.poll() is None:
            if timeout is not None and time.monotonic() - started_at > timeout:
                raise subprocess.TimeoutExpired(self.args, timeout)
            time.sleep(0.01)
        return self.returncode

    @classmethod
    def run(cls, command, *, input=None, capture_output=False, timeout=None, check=False, **more):
        """Do what `subprocess.run` does."""
        if input is not None:
            more["stdin"] = subprocess.PIPE
        if capture_output:
            more.update(stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        with cls(command, **more) as program:
            try:
                output = program.communicate(input, timeout)
            finally:
                program.kill()
        completed = subprocess.CompletedProcess(command, program.returncode, *output)
        if check:
            completed.check_returncode()
        return completed

    @classmethod
    def as_module(cls):
        """Return a stand-in for the name `subprocess` in a module of raftq."""
        return SimpleNamespace(**vars(subprocess) | {"Popen": cls, "run": cls.run})


def _request(command, _executable, preexec_fn, _close_fds, pass_fds, cwd, environment, *others):
    """Translate the parameters of `Popen._execute_child`, or return None if a fork cannot serve."""
    pipes, (*identity, umask, starts_session, process_group) = others[3:9], others[10:]
    is_special = preexec_fn or identity != [None] * 3 or umask != -1 or process_group != -1
    if is_special or os.fspath(command[0]) != sys.executable:
        return None
    command = [os.fspath(word) for word in command]
    end = 1
    while command[end].startswith("-") and command[end] not in ("-m", "-c"):
        end += 2 if command[end] in ("-X", "-W") else 1
    streams = enumerate((pipes[0], pipes[3], pipes[5]))
    descriptors = {number: number if fd == -1 else fd for number, fd in streams}
    environment = os.environ if environment is None else environment
    return SimpleNamespace(
        command=command,
        flags=command[1:end],
        program=command[end:],
        directory=os.path.abspath(cwd or "."),
        environment={name: os.fspath(value) for name, value in environment.items()},
        descriptors=descriptors | {fd: fd for fd in pass_fds},
        pipes=pipes,
        starts_session=starts_session,
    )


def _server_for(request):
    """Return the socket of a server that started as the requested program would."""
    variables = {
        name: value
        for name, value in request.environment.items()
        # With -S, the path selects a released version.
        if name.startswith(_STARTUP_VARIABLES) and (name != "PYTHONPATH" or "-S" in request.flags)
    }
    key = (*request.flags, *sorted(variables.items()))
    if key not in _servers:
        ours, theirs = socket.socketpair()
        with theirs:
            server = subprocess.Popen(
                # The last argument reserves memory for the command lines of the programs.
                [sys.executable, *request.flags, __file__, " " * _TITLE_BYTES],
                stdin=theirs,
                stdout=subprocess.DEVNULL,
                env=variables,
                process_group=0,  # It must outlive a Ctrl-C, to kill the programs afterwards.
            )
        atexit.register(server.wait)
        atexit.register(ours.close)
        _servers[key] = ours
    return _servers[key]


def _send(server, request):
    """Send a request, and return the connection that reports the pid and then the exit status."""
    ours, theirs = socket.socketpair()
    with theirs:
        socket.send_fds(server, [b"."], [theirs.fileno(), *request.descriptors.values()])
        reports = Connection(ours.detach())
        reports.send(request)
    return reports


# ---------------------------------------------------------------- in the server


def _serve(requests):
    """Fork for each request, and return its descriptors in the child. The server never returns."""
    exits, wakeup = socket.socketpair()
    wakeup.setblocking(False)
    signal.set_wakeup_fd(wakeup.fileno())
    signal.signal(signal.SIGCHLD, lambda *_: None)
    children = {}
    while True:
        if exits in wait([requests, exits]):
            exits.recv(1_024)
            while children and (exited := os.waitpid(-1, os.WNOHANG))[0]:
                with children.pop(exited[0]) as reports, suppress(ConnectionError):
                    reports.send(os.waitstatus_to_exitcode(exited[1]))
        elif not (descriptors := socket.recv_fds(requests, 1, _DESCRIPTORS_MAX)[1]):
            for pid in children:
                os.kill(pid, signal.SIGKILL)
            os._exit(0)
        elif pid := os.fork():
            children[pid] = Connection(descriptors[0])
            for fd in descriptors[1:]:
                os.close(fd)
        else:
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            for connection in (requests, exits, wakeup, *children.values()):
                connection.close()
            return descriptors


def _adopt(descriptors):
    """Receive a request, give this process the state that it specifies, and report the pid."""
    with Connection(descriptors[0]) as reports:
        request = reports.recv()
        setproctitle(" ".join(request.command))
        if request.starts_session:
            os.setsid()
        reports.send(os.getpid())
    # A received descriptor may have a number that another one needs, so all move out of the way.
    free = max(request.descriptors) + 1
    moved = [fcntl.fcntl(fd, fcntl.F_DUPFD, free) for fd in descriptors[1:]]
    for fd in descriptors[1:]:
        os.close(fd)
    for fd, number in zip(moved, request.descriptors, strict=True):
        os.dup2(fd, number)
        os.close(fd)
    os.chdir(request.directory)
    os.environ.clear()
    os.environ.update(request.environment)
    time.tzset()
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        stream = _reopen(number, getattr(sys, name))
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)
    return request


def _reopen(number, old):
    """Open a standard stream as Python does. The old one has cached the kind of its file."""
    buffering = 0 if number and old.write_through else -1
    return io.TextIOWrapper(
        open(number, "wb" if number else "rb", buffering, closefd=False),
        old.encoding,
        old.errors,
        newline="\n",
        line_buffering=number == 2 or os.isatty(number),
        write_through=old.write_through,
    )


def _starter_of(program):
    """Return the name of the module in which a program starts its first child, if any."""
    match program[2:]:
        case ["worker", *_]:
            return "raftq.worker.supervision.worker_process"
        case ["restore" | "recover" | "inspect", *_] | ["backup", "restore" | "verify", *_]:
            return "raftq.cli.commands.restore"
        case _ if "--node-id" in program and "--history-days" not in program:
            return "raftq.server.history.link"


def _prepare_child(request):
    """Fork the first child of a program now, while the process is still unused.

    It must be a real child, so the server cannot fork it. Later children start as usual.
    This returns the child's own request in the child, and `request` in the parent.
    """
    starter = sys.modules.get(_starter_of(request.program))
    if starter is None:
        return request
    ours, theirs = socket.socketpair()
    if not os.fork():
        ours.close()
        with theirs:
            descriptors = socket.recv_fds(theirs, 1, _DESCRIPTORS_MAX)[1]
        return _adopt(descriptors) if descriptors else os._exit(0)
    theirs.close()
    atexit.register(ours.close)

    class FirstChild(Program):
        is_forking = True

        def _fork(self, request):
            starter.subprocess = subprocess
            with ours, _send(ours, request) as reports:
                self.pid = reports.recv()

    starter.subprocess = FirstChild.as_module()
    return request


def _execute(request):
    def search(first):
        entries = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
        sys.path[:0] = [*([] if "-P" in request.flags else [first]), *map(os.path.abspath, entries)]

    exec(request.prelude, {})
    sys.orig_argv = request.command
    main = sys.modules["__main__"] = ModuleType("__main__")
    match request.program:
        case ["-m", module, *arguments]:
            search(request.directory)
            sys.argv = ["-m", *arguments]
            if module in _PRELOADED:
                sys.modules.pop(module, None)
            runpy.run_module(module, run_name="__main__", alter_sys=True)
        case ["-c", code, *arguments]:
            search("")
            sys.argv = ["-c", *arguments]
            exec(code, vars(main))
        case [script, *_]:
            search(os.path.dirname(os.path.realpath(script)))
            sys.argv = request.program
            main.__file__ = os.path.abspath(script)
            exec(compile(Path(script).read_bytes(), main.__file__, "exec"), vars(main))


def _exit_quickly(status):
    """Exit as Python does, but skip the teardown of the modules, which copies every page."""
    threading._shutdown()
    atexit._run_exitfuncs()
    with suppress(OSError, ValueError):
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(status)


def _main():
    # With a space, Python would misread the number of threads in /proc/self/stat, and warn.
    setproctitle("fork-server")
    if not sys.flags.safe_path:
        del sys.path[0]
    gc.disable()
    for module in _PRELOADED:
        # A released version lacks some of the modules.
        with suppress(*([ModuleNotFoundError] if sys.flags.no_site else [])):
            importlib.import_module(module)
    gc.freeze()  # A collection would copy every page.
    gc.enable()
    request = _prepare_child(_adopt(_serve(socket.socket(fileno=os.dup(0)))))
    try:
        _execute(request)
        sys.exit(0)
    except SystemExit as end:
        if isinstance(end.code, int) and not sys.flags.dev_mode:  # That mode reports leaks then.
            _exit_quickly(end.code)
        raise


if __name__ == "__main__":
    _main()

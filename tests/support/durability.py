"""Checks the order of writes, syncs and renames on real files.

A file's durable content is what the kernel had at its last sync, which excludes Python's buffers.
A directory's durable content is the names that it had at its last sync.
"""

import fcntl
import os
import pickle
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import NamedTemporaryFile
from unittest.mock import patch


@contextmanager
def durably(root, *ignored, temporary=("*.new", "running"), is_ordered=True):
    """Assert that all changes in `root` are durable before each rename or removal, and at the end.

    Removals need to be durable only at the end. Paths that match a pattern in `ignored` are exempt,
    and those that match one in `temporary` are exempt until they are renamed. Without `is_ordered`,
    a rename needs only its own content. Forked children are observed too, but C libraries are not.
    """
    with ExitStack() as stack:
        recorder = _SyncRecorder(root, (*temporary, "lock", *ignored), is_ordered, stack)
        before = recorder.load()
        observers = [
            (os, "fsync", recorder.on_sync),
            (os, "fdatasync", recorder.on_sync),
            (fcntl, "fcntl", recorder.on_fcntl),
            (os, "rename", recorder.on_rename),
            (os, "replace", recorder.on_rename),
            (os, "unlink", recorder.on_unlink),
        ]
        for module, name, observer in observers:
            if function := getattr(module, name, None):
                stack.enter_context(patch.object(module, name, _observed(function, observer)))
        yield
        recorder.check(root, "at the end", with_removals=True)
        assert recorder.load() != before, "nothing was written"


def _observed(function, observer):
    def call(*arguments, **named):
        observer(*arguments)
        return function(*arguments, **named)

    return call


def _content(path):
    if path.is_dir():
        return {child.name: child.lstat().st_ino for child in path.iterdir()}
    return path.read_bytes()


class _SyncRecorder:
    def __init__(self, root, ignored, is_ordered, stack):
        self._root, self._ignored, self._stack = root, ignored, stack
        self._is_ordered = is_ordered
        # The record is a file, so that a forked child can add to it.
        self._file = Path(stack.enter_context(NamedTemporaryFile()).name)  # noqa: SIM115
        self._record({}, self._paths())

    def load(self):
        """Return the durable content of each inode."""
        return pickle.loads(self._file.read_bytes())

    def _paths(self):
        return [self._root, *self._root.rglob("*")]

    def _record(self, durable, paths):
        for path in paths:
            # An open descriptor keeps a later file from getting the same inode number.
            self._stack.callback(os.close, os.open(path, os.O_RDONLY))
            durable[path.stat().st_ino] = _content(path)
        self._file.write_bytes(pickle.dumps(durable))

    def on_sync(self, file):
        status = os.fstat(file if isinstance(file, int) else file.fileno())
        synced = [path for path in self._paths() if os.path.samestat(path.lstat(), status)]
        self._record(self.load(), synced)

    def on_fcntl(self, file, command, *_):
        if command == getattr(fcntl, "F_FULLFSYNC", None):
            self.on_sync(file)

    def on_rename(self, source, _target):
        for path in (Path(source), self._root) if self._is_ordered else (Path(source),):
            self.check(path, f"before {source} is renamed", leaving=Path(source))

    def on_unlink(self, path):
        if os.path.lexists(path):
            self.check(self._root, f"before {path} is removed", leaving=Path(path))

    def check(self, path, when, *, leaving=None, with_removals=False):
        """Assert that a file or tree is durable, apart from the name `leaving`."""
        content = _content(path)
        durable = self.load().get(path.stat().st_ino, {} if path.is_dir() else b"")
        if not path.is_dir():
            assert content == durable, f"the content of {path} is not durable {when}"
            return
        for name in (content | durable) if with_removals else content:
            child = path / name
            if child != leaving and not any(map(child.match, self._ignored)):
                is_durable = content.get(name) == durable.get(name)
                assert is_durable, f"the name {child} is not durable {when}"
                self.check(child, when, leaving=leaving, with_removals=with_removals)

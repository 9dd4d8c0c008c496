"""Load an App from a `module:name` string, and find its task modules, such as `tasks.py`."""

import importlib
import sys
import traceback
from collections.abc import Iterable
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType

from raftq.app.application.app import App
from raftq.client.arguments.error_messages import did_you_mean
from raftq.protocol.errors import InvalidRequest


class AppNotFound(InvalidRequest):
    """The App was not found, or its module cannot be imported."""

    __module__ = "raftq.worker.apps.loading"  # The released name; see `raftq.app.errors`.


def load_app(target: str) -> App:
    """Import and return an App, together with its task modules.

    Args:
        target: `module:name`, or `module` if it has exactly one App. Further modules to import may
            follow, separated by commas. The current directory is searched first.

    Raises:
        AppNotFound: The App does not exist, or a module cannot be imported.
    """
    target, *included = target.split(",")
    app = _find(target)
    for module in included:
        _import(module)
    try:
        discovered = list(_task_modules(app))
    except Exception as error:
        note = "The error occurred while app.autodiscover(…) searched for task modules."
        raise AppNotFound(f"{_import_error_message(target, error)}\n{note}") from None
    for module in discovered:
        _import(module)
    return app


def _task_modules(app: App) -> Iterable[str]:
    """Import the packages of `autodiscover`, and yield the names of the task modules that exist."""
    for packages, module in app._discovery_rules:
        for package in _installed_apps() if packages is None else packages:
            importlib.import_module(package)
            name = f"{package}.{module}"
            if find_spec(name) is not None:
                yield name


def _installed_apps() -> list[str]:
    import django
    from django.apps import apps

    if not apps.ready:
        django.setup()
    return [config.name for config in apps.get_app_configs()]


def _find(target: str) -> App:
    module_name, _, name = target.partition(":")
    if not all(part.isidentifier() for part in module_name.split(".")):
        raise AppNotFound(
            f"invalid App path {target!r}: expected MODULE:NAME, such as mail:app for mail.py"
        )
    directory = str(Path.cwd())
    if directory not in sys.path:
        sys.path.insert(0, directory)
    module = _import(module_name)
    apps = {key: value for key, value in vars(module).items() if isinstance(value, App)}
    if not name and len(apps) == 1:
        return next(iter(apps.values()))
    app = apps.get(name)
    if app is None:
        raise AppNotFound(_missing_app_message(module, name, apps))
    return app


def _missing_app_message(module: ModuleType, name: str, apps: Iterable[str]) -> str:
    names = sorted(apps)
    available = f"its Apps are {', '.join(names)}" if names else "it has none; make one with App(…)"
    if not name:
        return (
            f"expected exactly one App in module {module.__name__}; {available}; write MODULE:NAME"
        )
    if hasattr(module, name):
        kind = type(getattr(module, name)).__name__
        return f"{name} of module {module.__name__} has type {kind}, expected an App; {available}"
    return f"module {module.__name__} has no App {name!r}{did_you_mean(name, names)}; {available}"


def _import(name: str) -> ModuleType:
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        if error.name is None or not f"{name}.".startswith(f"{error.name}."):
            raise AppNotFound(_import_error_message(name, error)) from None
        raise AppNotFound(
            f"there is no module {error.name!r} in {Path.cwd()} or in the installed packages"
            f"{did_you_mean(error.name, _modules_here())}; change directory or set PYTHONPATH"
        ) from None
    except Exception as error:
        raise AppNotFound(_import_error_message(name, error)) from None


def _import_error_message(name: str, error: Exception) -> str:
    """Format an import error without the frames of the import machinery."""
    frames = error.__traceback__
    ours = (__file__, importlib.__file__, "<frozen importlib")
    while frames is not None and frames.tb_frame.f_code.co_filename.startswith(ours):
        frames = frames.tb_next
    text = "".join(traceback.format_exception(error.with_traceback(frames)))
    return f"module {name!r} cannot be imported:\n{text.rstrip()}"


def _modules_here() -> list[str]:
    modules = [path.stem for path in Path.cwd().glob("*.py")]
    return modules + [path.parent.name for path in Path.cwd().glob("*/__init__.py")]

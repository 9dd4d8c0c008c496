"""Find task modules by convention, such as `tasks.py` in Django apps."""

from collections.abc import Iterable
from dataclasses import dataclass
from importlib import import_module
from importlib.util import find_spec


@dataclass(frozen=True, slots=True)
class TaskModules:
    packages: tuple[str, ...] | None
    """None selects Django's installed apps."""
    module: str

    def modules(self) -> Iterable[str]:
        """Import the packages and yield the names of the task modules that exist."""
        packages = _installed_apps() if self.packages is None else self.packages
        for package in packages:
            import_module(package)
            name = f"{package}.{self.module}"
            if find_spec(name) is not None:
                yield name


def _installed_apps() -> list[str]:
    import django
    from django.apps import apps

    if not apps.ready:
        django.setup()
    return [config.name for config in apps.get_app_configs()]

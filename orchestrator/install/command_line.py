"""Reading a `cluster` command line as root. No parameter is converted, because that could open the cluster."""

from collections.abc import Iterator, Sequence
from typing import Any

import click

from orchestrator.cli.main import cluster


class _Word(str):
    """A word of the command line, whose identity distinguishes it from an equal word."""

    __slots__ = ()


class CommandLine:
    """The arguments of `cluster`.

    ``name`` is the subcommand, such as ``user import``, and ``values`` has the given parameters, as text. Both are
    empty if the command will only print its help or a usage error.
    """

    def __init__(self, arguments: Sequence[object]) -> None:
        self.words: list[str] = [_Word(argument) for argument in arguments]
        self.name = ""
        self.values: dict[str, Any] = {}
        self._parameters: list[click.Parameter] = []
        command: click.Command | None = cluster
        names: list[str] = []
        context, rest = None, list(self.words)
        try:
            while command:
                context = click.Context(command, context, **command.context_settings)
                values, rest, _ = command.make_parser(context).parse_args(rest)
                given = {
                    name: value for name, value in values.items() if isinstance(value, str | tuple | list | bool)
                }
                if (option := command.get_help_option(context)) and option.name in given:
                    return
                if not isinstance(command, click.Group) or not rest:
                    self.name, self.values, self._parameters = " ".join(names), given, command.params
                    return
                names.append(rest.pop(0))
                command = command.get_command(context, names[-1])
        except click.UsageError:
            return

    def list_paths(self) -> Iterator[tuple[click.Parameter, click.Path, str]]:
        """Yield each path with its parameter and type. A default that names an output counts as given."""
        for parameter in self._parameters:
            kinds = getattr(parameter.type, "types", [parameter.type])
            value = self.values.get(parameter.name or "")
            if (
                value is None
                and isinstance(kind := parameter.type, click.Path)
                and kind.writable
                and not kind.exists
            ):
                value = self._add_default(parameter)
            for index, word in enumerate(_flatten(value)):
                if isinstance(kind := kinds[index % len(kinds)], click.Path):
                    yield parameter, kind, word

    def replace(self, parameter: click.Parameter, old: str, new: str) -> None:
        """Replace a path from `list_paths`, which may be attached to its option, as in ``--links=FILE``."""
        attached = [option + joint + old for option in parameter.opts for joint in ("=", "")]
        places = [index for index, word in enumerate(self.words) if word is old]
        for index in places or [index for index, word in enumerate(self.words) if word in attached]:
            self.words[index] = self.words[index].removesuffix(old) + new

    def _add_default(self, parameter: click.Parameter) -> str | None:
        if not isinstance(parameter.default, str):
            return None
        word = _Word(parameter.default)
        self.words += [parameter.opts[0], word] if isinstance(parameter, click.Option) else [word]
        return word


def _flatten(value: object) -> list[str]:
    if isinstance(value, tuple | list):
        return [word for part in value for word in _flatten(part)]
    return [value] if isinstance(value, str) else []

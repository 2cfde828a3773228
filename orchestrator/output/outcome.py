"""Reports what a command without other output has done, to people or to a program."""

import json

import click


def tell(output: str, said: str, **facts: object) -> None:
    """Print ``said`` on stderr, or with ``-o json`` the ``facts`` as one object on stdout."""
    if output == "json":
        click.echo(json.dumps(facts, ensure_ascii=False))
    else:
        click.echo(said, err=True)

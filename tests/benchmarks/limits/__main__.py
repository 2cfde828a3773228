"""Prints what each kind of file costs below and beyond its limit, and what the largest statement costs a payer."""

import tempfile
from pathlib import Path
from statistics import median

import click

from nodes.core.closed_loop.bank_transfers import ENTRIES_MAX
from tests.benchmarks.limits.files import CASES, measure_reading
from tests.benchmarks.limits.statements import CONFIGS, measure_import


def _print_row(*cells: str) -> None:
    click.echo(f"| {' | '.join(cells)} |")


def _print_header(*titles: str) -> None:
    _print_row(*titles)
    _print_row(*["---"] * len(titles))


def _print_readers(names: list[str], scale: float, folder: Path) -> None:
    _print_header("File", "Limit", "A tenth of the limit", "At the limit", "Refusal of ten times the limit")
    for name in names:
        case, cells = CASES[name], []
        for share in 0.1, 1, 10:
            count = max(round(case.limit * share * scale), 1)
            cost = measure_reading(name, count, folder)
            if bool(cost.refusal) != (count > case.limit):
                raise click.ClickException(f"{name}, with {count:,} {case.unit}: {cost.refusal or 'not refused'}")
            cells.append(f"{cost.cpu_s:.2f} s, {cost.extra_mb:.0f} MB")
        _print_row(name, f"{case.limit:,} {case.unit}", *cells)
    click.echo()


def _print_imports(stores: list[str], scale: float, folder: Path) -> None:
    _print_header("Database", "Import", "Gateway's peak memory", "Payments", "Median wait", "Longest wait")
    for store in stores:
        (folder / store).mkdir()
        found = measure_import(folder / store, store, round(ENTRIES_MAX * scale))
        if found.failures:
            raise click.ClickException(f"{store}: {len(found.failures)} payments failed: {found.failures[0]}")
        waits = f"{median(found.waits_s) * 1000:.0f} ms", f"{max(found.waits_s):.1f} s"
        costs = f"{found.duration_s:.0f} s", f"{found.gateway_peak_mb:.0f} MB"
        _print_row(store, *costs, f"{len(found.waits_s):,}", *waits)


@click.command()
@click.option(
    "--only",
    multiple=True,
    type=click.Choice([*CASES, *CONFIGS]),
    help="Measure only this file, or the import into this database. Repeat this option for each one.",
)
@click.option("--scale", default=1.0, show_default=True, help="Multiply the size of every file by this factor.")
def main(only: tuple[str, ...], scale: float) -> None:
    """Measure each limit on a file, and then the import of the largest bank statement while a member pays.

    The command fails if a file is refused within its limit or is read beyond it, or if a payment fails.
    """
    with tempfile.TemporaryDirectory() as scratch:
        (folder := Path(scratch)).chmod(0o711)  # The user postgres must be able to enter it.
        if names := [name for name in CASES if name in only or not only]:
            _print_readers(names, scale, folder)
        if stores := [store for store in CONFIGS if store in only or not only]:
            _print_imports(stores, scale, folder)


if __name__ == "__main__":
    main()

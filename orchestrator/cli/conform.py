"""`cluster conform`: test the connector of a bank's own ledger."""

from pathlib import Path

import click

from orchestrator.cli.options import output_option
from orchestrator.output.console import fit_terminal, print_result
from orchestrator.output.errors import FAILED, INCOMPLETE, OK, sigterm_as_ctrl_c

_WARNING = (
    "warning: the kit moves money, leaves thousands of transfers and kills the ledger: use only a test ledger"
)


@click.command()
@click.argument("path", type=click.Path(path_type=Path), default=".")
@click.option(
    "--init", is_flag=True, help="Write conform.yaml and test certificates into the folder PATH, and exit."
)
@click.option("--only", multiple=True, metavar="CASE", help="Run only this case. Can be repeated.")
@click.option(
    "--junit",
    type=click.Path(path_type=Path, dir_okay=False, writable=True),
    metavar="FILE",
    help="Also write the results as JUnit XML.",
)
@output_option
def conform(*, path: Path, init: bool, only: tuple[str, ...], junit: Path | None, output: str) -> int:
    """Test a connector by repeating, racing and killing it. This moves money: use only a test ledger.

    PATH is a file of settings, or a folder with conform.yaml. No cluster is needed. The exit code is 0 if every
    case has passed, 1 if one has failed, and 9 if none has failed but one was not run.

    \b
    Examples:
      cluster conform --init kit
      cluster conform kit --junit results.xml
      cluster conform kit --only repeat
    """
    from orchestrator.conform import settings

    if init:
        settings.create_folder(path)
        file = path / settings.FILE_NAME
        message = f"Wrote {file} and test certificates. Edit it, then run `cluster conform {path}`."
        print_result(output, message, settings=str(file))
        return OK

    from orchestrator.conform import report, run
    from orchestrator.conform.target import open_target

    names = [each.name for each in run.CASES]
    if unknown := [name for name in only if name not in names]:
        raise click.BadParameter(f"{unknown[0]!r} is not one of {', '.join(names)}", param_hint="--only")
    file, results = path if path.is_file() or path.suffix == ".yaml" else path / settings.FILE_NAME, []
    loaded = settings.load_settings(file)
    if junit:
        junit.write_bytes(b"")  # a bad path fails now, and no earlier result outlives a run that ends early
    click.echo(_WARNING, err=True)
    with sigterm_as_ctrl_c(), open_target(loaded, file.absolute().parent) as target:
        run.require_test_ledger(target)
        for result in run.run_cases(target, only):
            results.append(result)
            if output != "json" and (not only or result.case.name in only):
                click.echo("\n".join(fit_terminal(report.format_result(result, is_wide=output == "wide"))))
    print_result(output, f"\n{report.summarize(results)}", cases=[report.to_json(each) for each in results])
    if junit:
        junit.write_bytes(report.to_junit(results))
    outcomes = {each.outcome for each in results}
    return FAILED if "failed" in outcomes else INCOMPLETE if "not run" in outcomes else OK

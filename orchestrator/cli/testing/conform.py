"""`cluster conform`: test the connector of a bank's own ledger."""

from pathlib import Path

import click

from orchestrator.cli.options import output_option
from orchestrator.output.console import fit_terminal, print_result
from orchestrator.output.errors import FAILED, INCOMPLETE, OK, sigterm_as_ctrl_c
lazy from orchestrator.lab.conform import report, run, settings
lazy from orchestrator.lab.conform.target import open_target

_WARNING = (
    "warning: these tests move money, leave thousands of transfers behind and kill the ledger: use only a test"
    " ledger"
)


@click.command()
@click.argument("path", type=click.Path(path_type=Path), default=".")
@click.option(
    "--init",
    is_flag=True,
    help="Write a conform.yaml and test certificates into the directory PATH, and exit without running any tests.",
)
@click.option(
    "--only",
    multiple=True,
    metavar="CASE",
    help="Run only the test case with this name. Repeat this option to run several cases.",
)
@click.option(
    "--junit",
    type=click.Path(path_type=Path, dir_okay=False, writable=True),
    metavar="FILE",
    help="Also write the results to this file, in JUnit XML format.",
)
@output_option
def conform(*, path: Path, init: bool, only: tuple[str, ...], junit: Path | None, output: str) -> int:
    """Test the connector that links a bank to its own ledger.

    The tests repeat calls, make calls concurrently, and kill the ledger, to check that the connector behaves as
    the bank's node requires. They move money, so run them only against a test ledger. No cluster is needed.

    PATH is a settings file, or a directory that contains conform.yaml. The default is the current directory.

    The exit code is 0 if every test case passed, 1 if a case failed, and 9 if no case failed but at least one was
    not run.

    \b
    Examples:
      cluster conform --init kit
      cluster conform kit --junit results.xml
      cluster conform kit --only repeat
    """
    if init:
        settings.create_folder(path)
        file = path / settings.FILE_NAME
        message = f"Wrote {file} and test certificates. Edit it, then run `cluster conform {path}`."
        print_result(output, message, settings=str(file))
        return OK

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

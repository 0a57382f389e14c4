"""The ``raftkv matrix`` command. It imports the matrix lazily, so that ``raftkv --help`` stays fast."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

JOBS_MAX = 64


def matrix(
    scenario: Annotated[
        list[str] | None,
        typer.Option("--scenario", metavar="NAME", help="Only this scenario; may be repeated."),
    ] = None,
    call: Annotated[
        int | None, typer.Option("--call", metavar="N", help="Only the N-th file operation of the scenario.")
    ] = None,
    full: Annotated[
        bool, typer.Option("--full", help="Every file operation under every fault, with several seeds; takes minutes.")
    ] = False,
    document: Annotated[
        Path | None,
        typer.Option(
            "--document",
            metavar="FILE",
            help="Write the table into this Markdown file, between the lines "
            "`<!-- matrix: begin -->` and `<!-- matrix: end -->`.",
        ),
    ] = None,
    jobs: Annotated[
        int,
        typer.Option(
            "--jobs",
            metavar="N",
            min=1,
            max=JOBS_MAX,
            help="Number of worker processes; the result does not depend on it.",
        ),
    ] = 1,
) -> None:
    """Inject every kind of fault at every file operation of the persistence layer, and verify recovery.

    Prints a table of failpoints and faults. Exits with code 1 if acknowledged data was lost.
    """
    from chaos.document import MarkedRegion
    from chaos.matrix import report
    from chaos.matrix.scenarios import SCENARIOS

    names = scenario or list(SCENARIOS)
    unknown = [name for name in names if name not in SCENARIOS]
    if unknown:
        raise typer.BadParameter(f"unknown scenario {', '.join(unknown)}; valid scenarios: {', '.join(SCENARIOS)}")
    try:
        region = None if document is None else MarkedRegion(document, "matrix")
    except ValueError as error:
        raise typer.BadParameter(f"--document: {error}") from None
    result = report.run(names, full=full or call is not None, jobs=jobs, call=call)
    if region is None:
        typer.echo(report.table(result))
        typer.echo()
    else:
        region.write(report.table(result))
    typer.echo(report.summary(result))
    raise typer.Exit(1 if result.lost else 0)

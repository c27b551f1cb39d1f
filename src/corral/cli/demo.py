"""The command `corral demo` shows a local cluster that survives the failure of a node."""

from pathlib import Path

import click

from corral.cli.output import json_option, print_json, print_lines, print_table, tell
from corral.cli.over import over_option


@click.command()
@json_option
@click.option("--no-fuse", is_flag=True, help="Use files through corral's library, as on a machine without FUSE.")
@click.option("--quick", is_flag=True, help="Use a small tree and write less, with the same steps and checks.")
@over_option
@click.option("--keep-logs", type=click.Path(path_type=Path), help="The directory for the logs if a check fails.")
def demo(as_json: bool, no_fuse: bool, quick: bool, over: str, keep_logs: Path | None) -> None:
    """Run a demo with three nodes. It uses one filesystem on this machine, kills one node with -9, and checks every
    promise.

    The exit status is 0 only if every check passed. Without FUSE the demo uses corral's library and reports that."""
    from corral.localcluster.demo.supervisor import run

    options = [option for option, given in (("--no-fuse", no_fuse), ("--quick", quick)) if given]
    options.append(f"--over={over}")
    outcome = run(options, tell, keep_logs)
    if as_json:
        results = [{"what": what, "result": result} for what, result in outcome.rows]
        print_json({"results": results, "failed": outcome.failed})
    else:
        print_table("", ("what", "result"), outcome.rows)
    if outcome.failed:
        tell(f"corral: the demo failed: {outcome.failed}")
        raise SystemExit(1)
    if not as_json:
        print_lines("every check passed")

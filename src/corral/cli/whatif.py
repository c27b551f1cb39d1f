"""Prints the answer of `corral cman what-if`."""

from pathlib import Path

from corral.asking import answer_to
from corral.base.errors import ClusterError
from corral.base.ids import NodeId
from corral.cli.output import print_json, print_lines
from corral.cli.target import Target
from corral.config.names import NodeNames
from corral.config.schema import load
from corral.ipc.answers import MEMBERSHIP, VOTING_RULES
from corral.ipc.votes import VotingRules
from corral.monitor.whatif.forecast import Forecast, forecasts
from corral.monitor.whatif.story import parse_story
from corral.node.answers.votes import rules_of
from corral.node.membership.record import record_of


def show(target: Target, story: str, config: Path | None, *, as_json: bool) -> None:
    rules, members = _of_cluster(target.member()) if config is None else _of_file(config)
    found = forecasts(rules, parse_story(story, rules.names), members)
    if as_json:
        print_json({"steps": found})
    else:
        print_lines(*(line for each in found for line in _lines(each, NodeNames(rules.names))))


def _of_file(path: Path) -> tuple[VotingRules, list[NodeId]]:
    config = load(path)
    return rules_of(config, record_of(config)), list(config.node_ids)


def _of_cluster(socket: str) -> tuple[VotingRules, list[NodeId]]:
    view = answer_to(MEMBERSHIP, socket)
    if not view.active:
        raise ClusterError(
            "a scenario begins with a working cluster, and this node is in none; ask another node, or use --config"
        )
    return answer_to(VOTING_RULES, socket), view.members


def _lines(forecast: Forecast, names: NodeNames) -> list[str]:
    off = [node for node in forecast.off if node not in forecast.fenced]
    groups = {"go on": forecast.go_on, "pause": forecast.pause, "fenced": forecast.fenced, "off": off}
    lines = [f"  {title + ':':8}{', '.join(map(names.label, nodes))}" for title, nodes in groups.items() if nodes]
    why = [*forecast.why, *([forecast.votes.margin()] if forecast.go_on else [])]
    return [forecast.step, *lines, *(f"  {'' if at else 'why:':8}{sentence}" for at, sentence in enumerate(why))]

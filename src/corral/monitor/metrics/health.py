"""Makes metrics from the verdict about the whole cluster (docs/reference/health.md). Every node exports the same
ones."""

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Final

from prometheus_client.core import GaugeMetricFamily, Metric

from corral.base.ids import NodeId
from corral.base.text import printable
from corral.monitor.verdict import CheckCode, Health, Verdict

STEPS_MAX: Final = 100  # series of corral_health_step, the worst first


def health_families(verdict: Verdict, names: Mapping[NodeId, str] | None = None) -> Iterator[Metric]:
    """Yields the metric families of a verdict. `names` has the label of each node. Without corrald the other checks
    have not run, so they have no series."""
    text = "The verdict of `corral health`: 0 ok, 1 warning, 2 error, 3 not known."
    yield GaugeMetricFamily("corral_health_status", text, verdict.status.number)
    failed = Counter(check.code for check in verdict.checks)
    checks = GaugeMetricFamily("corral_health_check", "Failed checks with this code.", labels=["code", "severity"])
    for code in failed if verdict.status is Health.UNKNOWN else CheckCode:
        checks.add_metric([code.value, code.severity.value], failed[code])
    yield checks
    text = "Always 1; the labels name a failed check, its node, and the command of its next step."
    steps = GaugeMetricFamily("corral_health_step", text, labels=["code", "node", "command"])
    nodes = [(names or {}).get(check.node or 0, str(check.node or "")) for check in verdict.checks]
    labels = (
        (each.code.value, node, printable(each.command)) for each, node in zip(verdict.checks, nodes, strict=True)
    )
    for each in list(dict.fromkeys(labels))[:STEPS_MAX]:
        steps.add_metric(each, 1)
    yield steps

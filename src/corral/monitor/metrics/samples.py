"""Collects the samples of a scrape in their families."""

import operator
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, final

from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
    SummaryMetricFamily,
)

from corral.base.latency import start_of
from corral.base.text import printable

BOUNDS: Final = range(24, 88, 8)  # These buckets of `base.latency` begin at 0.13 ms, 0.52 ms and so on, up to 2.1 s.
LIMITS: Final = [*(str(start_of(bucket) / 1e9) for bucket in BOUNDS), "+Inf"]


@final
class Families:
    """Collects samples, and leaves out those without a number. Two participants can have the same labels, such as two
    programs that use one filesystem. Their values are added, because Prometheus refuses equal samples."""

    def __init__(self) -> None:
        self._found: dict[str, tuple[type[Metric], str, dict[tuple[tuple[str, str], ...], list[float]]]] = {}

    def gauge(self, name: str, text: str, value: Any, **labels: str) -> None:
        self._add(GaugeMetricFamily, name, text, (value,), labels)

    def state(self, name: str, text: str, value: int | None, **labels: str) -> None:
        """A gauge that is 0 or 1: it is 1 if that is so for any participant with these labels."""
        self._add(GaugeMetricFamily, name, text, (value,), labels, max)

    def counter(self, name: str, text: str, value: Any, **labels: str) -> None:
        """Adds a sample of a counter. `name` is given without `_total`, which the library appends."""
        self._add(CounterMetricFamily, name, text, (value,), labels)

    def summary(self, name: str, text: str, number: Any, total: Any, **labels: str) -> None:
        self._add(SummaryMetricFamily, name, text, (number, total), labels)

    def histogram(self, name: str, text: str, counts: Any, total_ns: Any, **labels: str) -> None:
        """Adds the counts of `base.latency`, whose buckets are joined to those of BOUNDS."""
        if isinstance(counts, list) and all(isinstance(each, int) for each in (*counts, total_ns)):
            below = [sum(counts[:bucket]) for bucket in BOUNDS]
            self._add(HistogramMetricFamily, name, text, (*below, sum(counts), total_ns / 1e9), labels)

    def _add(
        self,
        kind: type[Metric],
        name: str,
        text: str,
        values: tuple[Any, ...],
        labels: Mapping[str, str],
        combine: Callable[[float, float], float] = operator.add,
    ) -> None:
        if not all(isinstance(value, int | float) for value in values):
            return
        samples = self._found.setdefault(name, (kind, text, {}))[2]
        shown = tuple((label, printable(value)) for label, value in labels.items())
        present = samples.setdefault(shown, [0.0] * len(values))
        present[:] = [combine(before, value) for before, value in zip(present, values, strict=True)]

    def __iter__(self) -> Iterator[Metric]:
        for name, (kind, text, samples) in self._found.items():
            family: Any = kind(name, text, labels=[label for label, _ in next(iter(samples))])  # type: ignore[call-arg]
            for labels, values in samples.items():
                arguments = (
                    (list(zip(LIMITS, values[:-1], strict=True)), values[-1])
                    if kind is HistogramMetricFamily
                    else values
                )
                family.add_metric([value for _, value in labels], *arguments)
            yield family

"""Collects the samples of a scrape in their families."""

import operator
from collections.abc import Callable, Iterator, Mapping
from typing import Any, final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric, SummaryMetricFamily

from corral.base.text import printable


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
                family.add_metric([value for _, value in labels], *values)
            yield family

"""The histogram of latencies."""

import random
from statistics import quantiles

import pytest

from corral.base.latency import BUCKETS, Latencies, percentile, since, start_of


def test_each_bucket_begins_where_it_says():
    for bucket in range(1, BUCKETS):
        for duration, expected in ((start_of(bucket), bucket), (start_of(bucket) - 1, bucket - 1)):
            latencies = Latencies()
            latencies.add(duration)
            assert latencies.counts() == [0] * expected + [1]


@pytest.mark.parametrize("seed", range(5))
def test_percentiles_are_right_within_a_tenth(seed):
    chance, latencies = random.Random(seed), Latencies()
    for odd in (-5, 10**15):
        latencies.add(odd)
    before, durations = latencies.counts(), [int(chance.lognormvariate(12 + seed, 1.5)) for _ in range(5000)]
    for duration in durations:
        latencies.add(duration)
    exact, counts = quantiles(durations, n=100), since(before, latencies.counts())
    for percent in (50, 99):
        assert percentile(counts, percent) == pytest.approx(exact[percent - 1] / 1e9, rel=0.1)
    assert percentile(since(counts, counts), 50) is None

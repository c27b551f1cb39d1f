"""The former name of tests.support.engines.cman_cluster."""

import sys

from tests.support.engines import cman_cluster

sys.modules[__name__] = cman_cluster

"""The former name of tests.support.real.stories."""

import sys

from tests.support.real import stories

sys.modules[__name__] = stories

"""The cluster.toml of a simulated node."""

from corral.config.schema import parse
from corral.config.text import dumps


class SimConfigFile:
    """Implements `ConfigFile`. An `error` makes every replacement fail."""

    path = "/etc/corral/cluster.toml"
    copy_path = f"{path}.old"

    def __init__(self, config):
        self.data = dumps(config).encode()
        self.copy = None
        self.error = None

    def load(self):
        return parse(self.data.decode(), self.path)

    async def update(self, decide):
        plan = decide(self.data)
        if plan.text is not None:
            if self.error is not None:
                raise self.error
            if plan.keep:
                self.copy = self.data
            self.data = plan.text.encode()
        return plan

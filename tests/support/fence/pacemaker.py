"""A stand-in for Pacemaker's programs in a FakeWorld, and the pieces of its configuration."""

import asyncio

from corral.base.world import Completed


def pairs(values):
    return "".join(f'<nvpair name="{name}" value="{value}"/>' for name, value in values.items())


def device(name, agent, inside="", **parameters):
    attributes = f"<instance_attributes>{pairs(parameters)}</instance_attributes>"
    return f'<primitive id="{name}" class="stonith" type="{agent}">{attributes}{inside}</primitive>'


def level(devices, target='target="node3"'):
    return f'<fencing-level index="1" devices="{devices}" {target}/>'


class Pacemaker:
    """A request takes `seconds`, and ends with `answer`."""

    def __init__(self, world, resources, topology="", options=None):
        self.world = world
        self.resources, self.topology, self.options = resources, topology, options or {}
        self.seconds = 1
        self.answer = Completed(0, b"", b"")
        world.process.programs.update(cibadmin=self._cibadmin, stonith_admin=self._stonith_admin)

    @property
    def requests(self):
        return [command for command, _input in self.world.process.ran if " --tag corral" in command]

    async def _cibadmin(self, _lines):
        options = f'<cluster_property_set id="cib-bootstrap-options">{pairs(self.options)}</cluster_property_set>'
        node = f'<node uname="node3"><instance_attributes>{pairs({"rack": "1"})}</instance_attributes></node>'
        document = (
            f"<configuration><crm_config>{options}</crm_config><nodes>{node}</nodes>"
            f"<resources>{self.resources}</resources><fencing-topology>{self.topology}</fencing-topology>"
            "</configuration>"
        )
        return Completed(0, document.encode(), b"")

    async def _stonith_admin(self, _lines):
        if self.world.process.ran[-1][0].endswith("--version"):
            return Completed(0, b"Pacemaker 2.1.5", b"")
        await asyncio.sleep(self.seconds)
        return self.answer

"""A simulated process, and calls from one into another."""

import asyncio

from corral import ClusterError
from tests.simulator.loop import DEAD, SimLoop


class Process:
    def __init__(self, world, host, name):
        self.loop = SimLoop(world.scheduler, f"{name} on host {host.node}", host.clock)
        self._callers = []
        world.loops.append(self.loop)

    @property
    def is_alive(self):
        return self.loop.state != DEAD

    def spawn(self, coroutine):
        """An exception of the coroutine fails the run."""
        task = self.loop.create_task(coroutine)
        task.add_done_callback(lambda task: task.cancelled() or task.result())
        return task

    async def call(self, function, *arguments):
        """Runs a coroutine function in this process. It goes on if the caller dies or gives up."""
        if not self.is_alive:
            raise ClusterError(f"{self.loop.name} does not run")
        answer = asyncio.get_running_loop().create_future()

        async def run():
            try:
                _settle(answer, answer.set_result, await function(*arguments))
            except ClusterError as error:
                _settle(answer, answer.set_exception, error)
            self._callers.remove(answer)

        self._callers.append(answer)
        self.spawn(run())
        return await answer

    def kill(self):
        self.loop.die()
        for answer in self._callers:
            _settle(answer, answer.set_exception, ClusterError(f"{self.loop.name} has ended"))
        self._callers.clear()


def _settle(answer, setter, value):
    answer.get_loop().call_soon(lambda: answer.done() or setter(value))

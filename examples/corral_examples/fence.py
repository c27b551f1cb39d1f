"""A fence agent that switches a machine through the Redfish interface of its BMC."""

import asyncio
import base64
import json
from collections.abc import Mapping
from typing import Any
from urllib.request import ProxyHandler, Request, build_opener

import msgspec

from corral.api.fence import POWERED
from corral.base.errors import FenceError
from corral.base.ids import NodeIncarnation


class Redfish:
    guarantees = "It switches the machine off, and waits until its BMC reports that."
    proof = POWERED

    class Settings(msgspec.Struct):
        system: str  # such as https://192.0.2.101/redfish/v1/Systems/1
        user: str
        password: str

    def __init__(self, settings: Settings, names: Mapping[int, str]) -> None:
        self._settings = settings

    async def off(self, victim: NodeIncarnation) -> None:
        await self._switch(victim, "ForceOff", runs=False)

    async def on(self, victim: NodeIncarnation) -> None:
        await self._switch(victim, "On", runs=True)

    async def status(self, victim: NodeIncarnation) -> bool | None:
        return {"On": True, "Off": False}.get(self._ask("")["PowerState"])

    async def _switch(self, victim: NodeIncarnation, reset: str, *, runs: bool) -> None:
        if await self.status(victim) is not runs:
            self._ask("/Actions/ComputerSystem.Reset", {"ResetType": reset})
        while await self.status(victim) is not runs:  # noqa: ASYNC110  (corral ends it at the timeout)
            await asyncio.sleep(0.5)

    def _ask(self, path: str, body: object = None) -> Any:
        """This may block, because each action runs in a process of its own."""
        login = base64.b64encode(f"{self._settings.user}:{self._settings.password}".encode()).decode()
        headers = {"Authorization": f"Basic {login}", "Content-Type": "application/json"}
        request = Request(self._settings.system + path, json.dumps(body).encode() if body else None, headers)
        try:
            with build_opener(ProxyHandler({})).open(request) as answer:
                return None if body else json.load(answer)
        except OSError as error:
            raise FenceError(f"the request to the BMC has failed ({error}); check its address and password") from None

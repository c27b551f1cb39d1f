"""The suite for units, on the units of the simulator."""

import errno

import pytest

from corral.base.reservations import Reservation
from tests.conformance.unit_suite import CASES, Side
from tests.simulator.registrations import Registrations
from tests.simulator.simulation import Simulation
from tests.simulator.units import SimLun, SimUnits


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.__name__)
@pytest.mark.parametrize("by_host", [False, True], ids=["standard", "lio"])
@pytest.mark.parametrize("kind", [Reservation.ALL_REGISTRANTS, Reservation.REGISTRANTS_ONLY])
def test_simulated_units(kind, by_host, case):
    async def side(node):
        machine = sim.machine(node)
        world = machine.attach("host", node=node, state="state").world
        unit = await SimUnits([lun], machine, world).named(lun.name)
        disk = await world.disk("lun")

        async def write_is_refused():
            try:
                await disk.write(0, [bytes(4096)])
            except OSError as error:
                return error.errno == errno.EBADE
            return False

        return Side(unit, "path0", write_is_refused)

    async def run():
        await case(await side(1), await side(2))

    with Simulation(1) as sim:
        lun = SimLun(sim.disk("lun", 1 << 20), 1, Registrations(kind, by_host=by_host), paths=1)
        sim.run(run())

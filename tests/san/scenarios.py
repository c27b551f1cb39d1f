"""All scenarios by name. Those with the same setup follow each other."""

from collections.abc import Iterator
from functools import partial
from typing import Final

from tests.san import datastores, deadlun, direct, faults, guests, stories, vm
from tests.san.faults import MOMENTS, Fault
from tests.san.stage import Scenario
from tests.san.systems import Setup
from tests.support.san.shape import Shape

RESETTING: Final = """\
[[fence.devices]]
name = "disk"
agent = "reservations"
parameters = { reset = true }
limit = 0
""" + "".join(f'[[fence.nodes.{node}.methods]]\nname = "key"\ndevices = ["disk"]\n' for node in (1, 2, 3))

THREE: Final = Setup("three", Shape(3, "queue", ("thin",)))
TWO: Final = Setup("two", Shape(2, "queue", ("plain",)))
THIN: Final = Setup("thin", Shape(2, "queue", ("thin",)))
NO_QUEUE: Final = Setup("no-queue", Shape(3, "fail", ("thin",)))
ONE_PATH: Final = Setup("one-path", Shape(3, "single", ("plain",)))
TWO_LUNS: Final = Setup("two-luns", Shape(3, "queue", ("plain", "plain")))
WATCHDOG: Final = Setup("watchdog", Shape(3, "queue", ("bare",)), agent="watchdog")
RESET: Final = Setup("reset", Shape(3, "single", ("plain",)), fence=RESETTING)
VM: Final = Setup("vm", Shape(3, "queue", ("plain",), memory_mib=1024, lun_mib=1024))
# The numbers of its nodes change, so it serves no other scenario.
CHANGING: Final = Setup("changing", Shape(3, "queue", ("plain",)))
PROXMOX: Final = Setup("proxmox", Shape(3, "queue", ("plain", "plain")), proxmox=True)
GUESTS: Final = Setup("guests", Shape(3, "queue", ("plain",), memory_mib=1024), libvirt=True)
# Continuous integration plays stories of these two, and of THREE, on a single small rig.
PLATFORMS: Final = Setup(
    "platforms", Shape(2, "queue", ("plain",), memory_mib=1024), proxmox=True, libvirt=True, isolation=36
)
RELEASED_GUESTS: Final = Setup("released-guests", PLATFORMS.shape, libvirt=True, release="eb04dbc")
RELEASED_PACKAGE: Final = RELEASED_GUESTS._replace(name="released-package", packaged=True)
BY_INIT: Final = Setup("by-init", Shape(2, "single", ("plain",)), installed=False)
DEAD_LUN: Final = Setup(
    "dead-lun",
    Shape(2, "queue", ("plain",) * 3, memory_mib=1024),
    installed=False,
    libvirt=True,
    spare_luns=2,
)

FAULTS: Final[dict[str, Fault]] = {
    "paths-lost": faults.paths_lost,
    "one-path-lost": faults.one_path_lost,
    "frozen-30": faults.target_frozen(30),
    "frozen-90": faults.target_frozen(90),
    "frozen-600": faults.target_frozen(600),
    "restart": faults.target_restarted(keep_keys=True),
    "keys-lost": faults.target_restarted(keep_keys=False),
    "thin-full": faults.thin_lun_full,
    "late-write": faults.late_write,
    "foreign-key": faults.foreign_key,
    "former-keys": faults.former_keys,
    "all-power-lost": faults.all_power_lost,
    "lun-fails": faults.second_lun_fails,
    "lun-lost": faults.second_lun_lost,
    "no-fault": faults.no_fault,
}
STORIES: Final = {
    "power-lost": stories.power_lost,
    "synced": stories.power_lost_after_sync,
    "cut-off": stories.node_cut_off,
    "node-frozen": stories.node_frozen,
    "network-down": stories.network_down,
    "fenced": stories.fenced_node_resets,
    "keys-lost-then-fence": stories.keys_lost_then_fence,
    "later-path": stories.path_appears_later,
    "cuts": stories.cuts,
    "cut-while-frozen": stories.cut_while_frozen,
    "cut-without-keys": stories.cut_without_keys,
    "last-alone": stories.last_starts_alone,
    "taken": stories.watchdog_is_taken,
    "snapshot": stories.snapshot,
    "grow": partial(faults.during_a_grow, fault=faults.no_fault),
    "thaws": stories.freeze_ends_by_itself,
    "coherence": stories.coherence,
    "check-device": stories.device_is_checked,
    "direct-killed-slow": direct.killed_on_a_slow_disk,
    "direct-killed-no-paths": direct.killed_without_paths,
    "direct-paths-lost": direct.paths_lost,
    "node-restarted": stories.node_restarted,
    "rebooted": stories.rebooted_after_init,
    "rebooted-alone": stories.rebooted_without_quorum,
    "node-added": stories.node_added,
    "demo": vm.demo,
    "weekly-jobs": datastores.weekly_jobs,
    "space-returns": datastores.space_returns,
    "catch-up": datastores.host_catches_up,
    "health": datastores.health_names_the_san,
    "majority-lost": datastores.majority_lost,
    "host-lost": guests.power_lost,
    "host-isolated": guests.isolated,
    "keeper-hangs": guests.keeper_hangs,
    "host-without-paths": guests.paths_lost,
    "beside-no-paths": guests.beside_a_host_without_paths,
    "outages": guests.outages,
    "switch-reboots": guests.switch_reboots,
    "restarts": guests.restarts,
    "host-reboots": guests.reboot,
    "own-network": guests.own_network,
    "upgraded": guests.upgraded,
    "comes-late": deadlun.comes_late,
    "repaired": deadlun.is_repaired,
    "replaced": deadlun.is_replaced,
    "records-lost": deadlun.loses_the_records,
}

# For each setup: its stories, the faults that come alone, and the faults that come at every moment.
PLAN: Final = {
    THREE: (
        "coherence check-device snapshot thaws power-lost cut-off node-frozen network-down "
        "keys-lost-then-fence later-path node-restarted rebooted-alone",
        "",
        "no-fault paths-lost one-path-lost frozen-30 frozen-90 restart keys-lost thin-full late-write foreign-key "
        "former-keys all-power-lost frozen-600",
    ),
    TWO: (
        "rebooted snapshot grow power-lost synced node-frozen last-alone cut-while-frozen cut-without-keys cuts "
        "direct-killed-slow direct-killed-no-paths direct-paths-lost",
        "paths-lost frozen-30 frozen-90 keys-lost all-power-lost",
        "",
    ),
    THIN: ("space-returns", "", ""),
    NO_QUEUE: ("", "frozen-30 frozen-90", "paths-lost thin-full"),
    ONE_PATH: ("cut-off", "paths-lost frozen-90", ""),
    TWO_LUNS: ("cut-off", "", "lun-fails lun-lost"),
    WATCHDOG: ("check-device power-lost cut-off node-frozen network-down taken", "paths-lost frozen-90", ""),
    RESET: ("fenced", "", ""),
    VM: ("demo", "", ""),
    CHANGING: ("node-added", "", ""),
    PROXMOX: ("weekly-jobs health catch-up majority-lost", "", ""),
    GUESTS: (
        "own-network host-reboots switch-reboots host-isolated restarts keeper-hangs outages host-without-paths "
        "beside-no-paths host-lost",
        "",
        "",
    ),
    PLATFORMS: ("coherence snapshot grow node-restarted health host-lost", "keys-lost", ""),
    RELEASED_GUESTS: ("upgraded", "", ""),
    RELEASED_PACKAGE: ("upgraded", "", ""),
    BY_INIT: ("power-lost", "", ""),
    DEAD_LUN: ("comes-late repaired replaced records-lost", "", ""),
}

# These also run on OCFS2.
COMPARED: Final = (
    *(f"three/{name}" for name in ("power-lost", "cut-off", "node-frozen", "network-down")),
    *(f"three/{name}/alone" for name in ("paths-lost", "one-path-lost", "frozen-30", "frozen-90", "restart")),
    *(f"three/{name}/alone" for name in ("thin-full", "all-power-lost", "frozen-600")),
    *("no-queue/frozen-30/alone", "no-queue/paths-lost/alone", "two/power-lost"),
)


def _all() -> Iterator[Scenario]:
    for setup, (told, alone, always) in PLAN.items():
        for name in told.split():
            yield Scenario(f"{setup.name}/{name}", setup, STORIES[name])
        pairs = [(name, "alone") for name in alone.split()] + [(name, at) for name in always.split() for at in MOMENTS]
        for name, moment in pairs:
            yield Scenario(f"{setup.name}/{name}/{moment}", setup, partial(MOMENTS[moment], fault=FAULTS[name]))


SCENARIOS: Final = {scenario.name: scenario for scenario in _all()}

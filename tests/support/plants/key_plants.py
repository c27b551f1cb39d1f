"""Bugs planted into the keeper of keys and into the race, each with the invariant that must catch it."""

from contextlib import nullcontext
from typing import NamedTuple

from corral.cman.member import LocalMember
from corral.fence import race
from corral.fence.doubts import Doubts, ResetTurns
from corral.fence.keeper import Keeper
from corral.fence.key import Key
from corral.node.fencing.keys.aborts import AbortRecord
from corral.node.fencing.keys.service import KeyService
from corral.node.fencing.keys.watch import UnitWatch
from tests.support.nodes import abort_stories, keyed_stories
from tests.support.plants.source import rewrite


def registers_beside_writes(patch):
    """A node registers while its writes are under way."""
    patch.setattr(Keeper, "holding", lambda self: nullcontext())


def a_node_confirms_itself(patch):
    """A key is confirmed without a later lease."""
    right = Keeper.register

    async def register(self, paths):
        await right(self, paths)
        await self._confirm(-1000, self.site.standing())

    patch.setattr(Keeper, "register", register)


def only_an_acceptance_is_an_entry(patch):
    patch.setattr(LocalMember, "check_entry", lambda self, accepted: None)


def the_keys_of_others_stay(patch):
    """A unit counts as secured although a node outside the view has a key."""
    patch.setattr(Keeper, "_strangers", lambda self, keys, view, unclean: [])
    patch.setattr(race, "_keys_of", lambda keeper, keys, own: [])


def the_first_key_reserves(patch):
    """A node reserves without a look at the other writers."""

    async def reserve(self, keys, view):
        return await self.on_any_path(lambda path: self.disk.reserve(path, self.confirmed))

    patch.setattr(Keeper, "_reserve", reserve)


def a_missing_key_is_a_victory(patch):
    """A node wins when the other one has no key, whether it has one itself or not."""
    right = race.race

    async def step(keeper, wanted, *, entitled):
        rivals = race._keys_of(keeper, await keeper.read(), own=False)
        return not rivals or await right(keeper, wanted, entitled=entitled)

    patch.setattr(race, "race", step)


def provisional_keys_are_overlooked(patch):
    """The winner leaves a key on the disk that the other node is about to confirm."""
    right = race._keys_of

    def keys_of(keeper, keys, *, own):
        return [key for key in right(keeper, keys, own=own) if own or Key.decode(key).confirmed]

    patch.setattr(race, "_keys_of", keys_of)


def the_loser_registers_again(patch):
    """A node without a key gives itself one."""
    right = race.race
    patch.setattr(race, "race", lambda keeper, wanted, entitled: right(keeper, wanted, entitled=True))


def a_race_outlives_the_cut(patch):
    """A node removes the key of the other one after they have met again."""
    right = race.race
    patch.setattr(race, "race", lambda keeper, wanted, entitled: right(keeper, lambda: True, entitled=entitled))


def a_leaver_keeps_its_key(patch):
    """A node that leaves the other one keeps the right to win."""

    async def resign(keeper):
        return True

    patch.setattr(race, "resign", resign)


def rounds_start_at_once(patch):
    """A filesystem relies on the fence, which may have reached only other disks."""
    patch.setattr(KeyService, "delays_start", lambda self, local: "")


def a_request_is_a_cut(patch):
    """A member agrees to cut another one off, and removes nothing."""

    async def bar(self, member, unit):
        return True

    patch.setattr(KeyService, "_bar", bar)


def a_missing_key_is_a_fence(patch):
    """A unit counts as secured while the abort that has removed a key has no answer."""

    async def check(self, keys, view):
        pass

    patch.setattr(Keeper, "_check_aborts", check)


def only_own_aborts_are_awaited(patch):
    """A node does not ask the other members for their aborts."""

    async def aborts(self, view, unit):
        return {self._me.node: self._own_aborts(unit)}

    patch.setattr(KeyService, "aborts", aborts)


def a_confirmation_lasts_for_ever(patch):
    """The abort of a key also counts for the next registration of that key."""
    right = AbortRecord.__init__
    patch.setattr(AbortRecord, "__init__", lambda self, is_of_member: right(self, lambda key: False))
    patch.setattr(AbortRecord, "forget", lambda self, is_back: None)


def an_abort_that_was_given_up_is_forgotten(patch):
    patch.setattr(Doubts, "begin", lambda self, me, victims: {})


def an_abort_is_sent_unannounced(patch):
    """The members learn of an abort only in the next key round."""
    rewrite(patch, Keeper, "remove", "await announce()", "pass")


def each_member_resets_by_its_own_clock(patch):
    right = ResetTurns.take
    patch.setattr(ResetTurns, "take", lambda self, now, me, ages, apart_ns: right(self, now, me, {}, apart_ns))


def every_unit_keeps_its_keys(patch):
    async def examine(self, paths):
        self.is_persistent = True

    patch.setattr(UnitWatch, "_examine", examine)


class Plant(NamedTuple):
    """`seed`: the first that showed it, tried before the others."""

    plant: object
    caught_by: str
    seed: int = 0


PLANTS = (
    Plant(registers_beside_writes, "FENCE-14", 37),
    Plant(a_node_confirms_itself, "CMAN-15", 4),
    Plant(the_keys_of_others_stay, "FENCE-14", 1),
    Plant(the_first_key_reserves, "FENCE-16", 15),
    Plant(a_missing_key_is_a_victory, "CMAN-15", 0),
    Plant(provisional_keys_are_overlooked, "CMAN-15", 214),
    Plant(the_loser_registers_again, "CMAN-15", 8),
    Plant(a_race_outlives_the_cut, "SIM-14", 1),
    Plant(a_leaver_keeps_its_key, "CMAN-15", 532),
)
NODE_PLANTS = (  # each with the story in which a late write must land, or a fence be missing
    (rounds_start_at_once, keyed_stories.a_filesystem_waits_for_its_own_disk),
    (only_an_acceptance_is_an_entry, keyed_stories.a_node_that_was_fenced_in_a_failed_join_starts_again),
    (a_request_is_a_cut, keyed_stories.a_stuck_mount_is_cut_off_by_its_key),
    (a_missing_key_is_a_fence, keyed_stories.the_winner_waits_for_its_abort),
    (only_own_aborts_are_awaited, keyed_stories.a_replay_waits_for_the_abort_of_another_member),
    (a_confirmation_lasts_for_ever, keyed_stories.an_earlier_abort_proves_nothing_about_a_new_registration),
    (an_abort_that_was_given_up_is_forgotten, abort_stories.the_winner_waits_after_it_has_given_its_abort_up),
    (an_abort_is_sent_unannounced, abort_stories.a_doubt_outlives_its_sender),
    (each_member_resets_by_its_own_clock, abort_stories.an_abort_that_was_given_up_is_no_fence),
    (every_unit_keeps_its_keys, keyed_stories.a_disk_that_forgets_its_keys_needs_the_reset),
)

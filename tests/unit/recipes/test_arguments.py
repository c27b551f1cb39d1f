"""A wrong argument is an error at the call, which names the argument. Text is accepted wherever bytes are."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

import corral
from corral import recipes
from corral.locks.space import LockSpace
from tests.unit.recipes.local import over

Call = Callable[[LockSpace], object]


@pytest.mark.parametrize(
    ("call", "kind", "told"),
    [
        (lambda space: recipes.Election(space, "e", 5), TypeError, "identity is bytes or str, not int"),
        (lambda space: recipes.Election(space, "e", "x" * 24), ValueError, "identity has at most 23 bytes, not 24"),
        (lambda space: recipes.Election(space, b"e"), TypeError, "the name of a recipe is a str, not bytes"),
        (lambda space: recipes.Mutex(space, ""), ValueError, "the name of a recipe is 1 to 64 bytes, not 0"),
        (lambda space: recipes.ReadWriteLock(space, 7), TypeError, "the name of a recipe is a str, not int"),
        (lambda space: recipes.Semaphore(space, "x" * 46, 1), ValueError, "is 1 to 45 bytes, not 46"),
        (lambda space: recipes.Semaphore(space, "s", "3"), TypeError, "permits is an int, not str"),
        (lambda space: recipes.Semaphore(space, "s", 0), ValueError, "permits is 1 to 1024, not 0"),
        (lambda space: recipes.DoubleBarrier(space, "b", 2.5), TypeError, "parties is an int, not float"),
        (lambda space: recipes.DoubleBarrier(space, "b", 3), ValueError, "need value blocks of 39 bytes"),
        (lambda space: recipes.RateLimit(space, "l", 0, 1), ValueError, "uses is 1 to 1000000, not 0"),
        (lambda space: recipes.RateLimit(space, "l", 1, 0), ValueError, "per is above zero, not 0"),
        (lambda space: recipes.RateLimit(space, "l", 5, 1, burst=6), ValueError, "burst is 1 to 5, not 6"),
        (lambda space: recipes.RateLimit(space, "l", 1, 1e9), ValueError, "per is at most 31622400 seconds"),
        (lambda space: recipes.Counter(space, "c", "1"), TypeError, "the number of a counter"),
        (lambda space: recipes.Counter(space, "c", 1 << 63), ValueError, "the number of a counter, of 64 bits"),
        (lambda space: recipes.Register(space, "r", bytes(23)), ValueError, "initial has at most 22 bytes, not 23"),
        (lambda space: recipes.Mutex("orders", "m"), TypeError, r"space is what `await cluster.lockspace\(name\)`"),
        (lambda space: recipes.blocking.Mutex(space, "m"), TypeError, "of corral.sync returns"),
        (
            lambda space: space.lock("a", timeout="5"),
            TypeError,
            "timeout is a number of seconds|float or None",
        ),
        (lambda space: space.lock("a", timeout=0), ValueError, "timeout is above zero, not 0"),
    ],
)
def test_a_wrong_argument_is_an_error_at_the_call(call: Call, kind: type[Exception], told: str) -> None:
    @over(value_size=32)
    async def story(space: LockSpace) -> None:
        with pytest.raises(kind, match=told):
            call(space)

    story()


@pytest.mark.parametrize(
    ("use", "kind", "told"),
    [
        (lambda space: used(recipes.Counter(space, "c"), "add", "1"), TypeError, "number is an int, not str"),
        (lambda space: used(recipes.Counter(space, "c"), "add", timeout="5"), TypeError, "timeout is a number of sec"),
        (lambda space: used(recipes.Queue(space, "q"), "put", 5), TypeError, "data is bytes or str, not int"),
        (lambda space: used(recipes.Register(space, "r"), "update", lambda _: 5), TypeError, "what `change` returns"),
        (lambda space: recipes.Queue(space, "q").put(b"x"), ValueError, "q is not open"),
        (lambda space: anext(recipes.Election(space, "e").observe(every=0)), ValueError, "every is above zero"),
    ],
)
def test_a_wrong_argument_of_a_coroutine_changes_nothing(use: Callable[..., Any], kind: Any, told: str) -> None:
    @over(value_size=32)
    async def story(space: LockSpace) -> None:
        with pytest.raises(kind, match=told):
            await use(space)

    story()


async def used(recipe: Any, call: str, *arguments: Any, **named: Any) -> None:
    async with recipe:
        await getattr(recipe, call)(*arguments, **named)


@over()
async def test_text_counts_as_its_utf_8(space: LockSpace) -> None:
    async with recipes.Election(space, "e", "höst").lead(timeout=5) as leadership:
        assert leadership.identity == "höst".encode()
        assert await recipes.Election(space, "e").leader(timeout=5) == (leadership.token, "höst".encode())
    async with recipes.Queue(space, "q") as queue:
        await queue.put("work", timeout=5)
        async with await queue.take(timeout=5) as element:
            assert element.data == b"work"
    async with recipes.Register(space, "r", "one") as register:
        assert await register.update(lambda data: f"{data.decode()} two", timeout=5) == b"one two"
    async with space.lock("v", corral.NL), space.lock("v", corral.EX) as held:
        await held.convert(corral.NL, value="text")
        await held.convert(corral.EX)
        assert held.value.rstrip(b"\0") == b"text"


def test_a_lockspace_of_a_wrong_name_or_size_is_refused_alike_everywhere() -> None:
    async def story() -> None:
        async with corral.local() as cluster:
            for name in ("", "x" * 65):
                with pytest.raises(ValueError, match="the name of a lockspace is 1 to 64 bytes"):
                    await cluster.lockspace(name)
            with pytest.raises(TypeError, match="the name of a lockspace is a str"):
                await cluster.lockspace(b"x")  # type: ignore[arg-type]
            for size in (0, 12, 4104):
                with pytest.raises(ValueError, match="value_size is"):
                    await cluster.lockspace("x", value_size=size)

    asyncio.run(story())


def test_the_recipes_for_threads_need_a_lockspace_of_corral_sync() -> None:
    with corral.sync.local() as cluster:
        space = cluster.lockspace("s")
        with pytest.raises(TypeError, match=r"corral\.recipes\.blocking"):
            recipes.Mutex(space, "m")  # type: ignore[arg-type]
        with recipes.blocking.Election(space, "e", "me").lead(timeout=5) as leadership:
            assert leadership.identity == b"me"

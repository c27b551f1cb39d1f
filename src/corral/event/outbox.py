"""The requests of one node that have not been sent to the group yet.

Each program has a queue of its own, which keeps the order of its requests. The queues take turns, so the first request
of a queue waits for at most one request of each other queue.
"""

from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple, final

from corral.event.wire import Ordered, Publish

WAITING_MAX: Final = 1024  # requests of one connection without an answer, and of all closed connections together
WAITING_BYTES: Final = 16 << 20  # their data

Answer = Callable[[int | None, str], None]  # the id of a published event, and the error


class Outgoing(NamedTuple):
    """A request in the outbox. `ordered` gets its serial when it leaves the outbox."""

    ordered: Ordered
    answer: Answer

    @property
    def size(self) -> int:
        return len(self.ordered.data) if isinstance(self.ordered, Publish) else 0


@final
class RequestQueue:
    def __init__(self) -> None:
        self.requests: Final[deque[Outgoing]] = deque()
        self.bytes = 0


@final
class Outbox:
    def __init__(self) -> None:
        self._turns: Final[dict[RequestQueue, None]] = {}  # the queues with requests, the next one first
        self._abandoned: Final = RequestQueue()

    def __bool__(self) -> bool:
        return bool(self._turns)

    def add(self, queue: RequestQueue, request: Outgoing) -> None:
        queue.requests.append(request)
        queue.bytes += request.size
        self._turns.setdefault(queue)

    def take(self) -> Outgoing:
        queue = next(iter(self._turns))
        del self._turns[queue]
        request = queue.requests.popleft()
        queue.bytes -= request.size
        if queue.requests:
            self._turns[queue] = None
        return request

    def abandon(self, queue: RequestQueue) -> int:
        """The program has disconnected, so it has no promise about these requests. They move to a queue that all such
        programs share. The first one that does not fit is dropped with all later ones, so there is no gap. Returns the
        number of dropped requests."""
        self._turns.pop(queue, None)
        shared, dropped = self._abandoned, len(queue.requests)
        for request in queue.requests:
            if len(shared.requests) >= WAITING_MAX or shared.bytes + request.size > WAITING_BYTES:
                break
            self.add(shared, request._replace(answer=unanswered))
            dropped -= 1
        queue.requests.clear()
        queue.bytes = 0
        return dropped


def unanswered(_id: int | None, _error: str) -> None:
    """The answer to a request for which no program waits."""

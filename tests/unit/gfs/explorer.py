"""Runs `KernelView` against a model of the kernel in every order of all steps, for one small file.

The file has a few cells, and a page has two. A state has the file, the kernel's size, attributes and pages, the real
`KernelView`, and a list of tasks. A task is the name of its next step with its arguments. These run at the same time:

    a changer   on this node: write, direct write, append, truncate, fallocate, chmod or fsync, one after the other
    readers     on this node: read of one cell, with or without a lock, or stat, also by a glimpse
    a remote    takes the glock from this node, and writes or truncates
    the notifications that the mount has begun

Each request has three steps: the kernel sends it, the mount replies, and the kernel applies the reply. The steps
`serve_*` and `demote_*` report the events to the view in the order in which content.py, reading.py, files.py,
lockedreads.py and kernelcaches.py do. The other steps follow the rules at the top of tests/simulator/kernel.py.
Mappings, failed writes, and writes of several requests are not in this model.

GFS-25 is checked in every state, and GFS-26 at the end of each read. A state in which tasks wait for ever is an error.
"""

from collections import defaultdict, deque
from inspect import isdatadescriptor
from itertools import count, product, repeat
from operator import attrgetter
from typing import NamedTuple

from corral.gfs.cache.kernel.view import KernelView

STATES_MAX = 1_000_000
PAGE = 2
END = "end"  # the result of a read behind the end of the file
OLD, LOCAL, REMOTE = 1, 2, 3  # the values of cells; 0 is a hole
LOCKED = "locked"  # instead of the content of a page
HELD, INVALIDATING, AWAY = range(3)
READER, WRITER = 1, 2  # handles
WAIT = "wait"  # the result of a step that cannot run now

# A compiled class has no `__slots__`. No step depends on `grown_from` or `size_named`.
IGNORED = ("grown_from", "size_named", "hides_size", "was_used")
VIEW_FIELDS = tuple(
    name
    for name, member in vars(KernelView).items()
    if isdatadescriptor(member) and name not in IGNORED and not name.startswith("__")
)
_view_state = attrgetter(*VIEW_FIELDS)


class Bound(NamedTuple):
    """Each of `changes`, `reads` and `remote` is a list of turns, and each turn a list of operations to choose from.
    `reads` has such a list for each reader. `sizes`: of the file at the beginning."""

    changes: tuple
    reads: tuple
    remote: tuple
    sizes: tuple = (1,)
    cells: int = 4


class Violation(AssertionError):
    pass


def changed(file, operation, value):
    kind, at = operation
    if kind == "append":
        return (*file, value)
    if kind in ("write", "direct"):
        grown = file + (0,) * (at + 1 - len(file))
        return (*grown[:at], value, *grown[at + 1 :])
    if kind == "truncate":
        return (file + (0,) * at)[:at]
    return file + (0,) * (at - len(file)) if kind == "fallocate" else file


def cell(file, at):
    return file[at] if at < len(file) else END


class State:
    FIELDS = (
        "file", "glock", "size", "valid", "fresh", "pages", "unstable", "change", "before", "setattr_made", "raced",
        "learning", "opened", "allowed", "tasks",
    )  # fmt: skip
    __slots__ = (*FIELDS, "bound", "view")
    _fields = attrgetter(*FIELDS)

    def __init__(self, bound, size):
        self.bound = bound
        self.file = (OLD,) * size
        self.glock = HELD
        self.view = KernelView()
        self.view.entry_sent(size)
        self.view.attributes_sent(cached=True)
        # The kernel.
        self.size, self.valid = size, True
        self.fresh = frozenset()  # the callers whose requests nothing has overtaken
        self.pages = (None,) * (bound.cells // PAGE + 1)
        self.unstable = False  # FUSE_I_SIZE_UNSTABLE
        self.change = None  # the operation that holds the file's lock
        # The mount.
        self.before = None  # the file before that operation, once it has its reply
        self.setattr_made = False  # and not applied
        self.raced = False  # the other node has truncated the file, and the reply to a write is not applied
        self.learning = 0
        self.opened = False  # by the operation `open`, which precedes the other operations beside a glimpse
        # The checker: for each read under way its reader, its cell and the right results.
        self.allowed = ()
        self.tasks = ()

    def beginnings(self):
        """Each choice of the first operations."""
        readers = (self.next_read(who, 0) for who in range(len(self.bound.reads)))
        return product(*filter(None, (self.next_change(0), self.next_remote(0), *readers)))

    def key(self):
        return self._fields(self), _view_state(self.view)

    def restore(self, key):
        deque(map(setattr, repeat(self), self.FIELDS, key[0]), 0)
        deque(map(setattr, repeat(self.view), VIEW_FIELDS, key[1]), 0)

    def spawn(self, *task):
        self.tasks += (task,)

    @property
    def writers(self):
        return bool(self.bound.changes)

    # --- the checker ---

    def check(self):
        view = self.view
        largest = view.size_max if self.glock == AWAY else max(view.size_max, len(self.file))
        if not view.size_min <= self.size <= largest:
            raise Violation(f"GFS-25 the kernel's size is {self.size}, not {view.size_min} to {largest}")

    def note_right_results(self):
        """A call that has not returned may take effect at any of its moments."""
        files = [self.file]
        if self.change is not None:
            files.append(changed(self.file, self.change, LOCAL) if self.before is None else self.before)
        if self.raced:
            files.append(self.file + (0,) * self.bound.cells)
        self.allowed = tuple((who, at, right | {cell(file, at) for file in files}) for who, at, right in self.allowed)

    def read_returns(self, who, turn, value):
        ((_, at, right),) = (each for each in self.allowed if each[0] == who)
        if value not in right:
            raise Violation(f"GFS-26 a read of cell {at} returns {value}, not one of {sorted(map(str, right))}")
        self.allowed = tuple(each for each in self.allowed if each[0] != who)
        return self.next_read(who, turn + 1)

    # --- the kernel's caches ---

    def bump(self):
        self.fresh = frozenset()

    def set_page(self, index, content):
        self.pages = (*self.pages[:index], content, *self.pages[index + 1 :])

    def set_cells(self, first, end, value):
        for at in range(first, end):
            page = self.pages[at // PAGE]
            if page not in (None, LOCKED):
                self.set_page(at // PAGE, (*page[: at % PAGE], value, *page[at % PAGE + 1 :]))

    def set_size(self, size):
        """Returns the step that drops the pages behind a new end. It waits for those that are locked."""
        smaller, self.size = size < self.size, size
        if smaller:
            self.set_cells(size, size + size % PAGE, 0)
        return -(-size // PAGE) if smaller else len(self.pages)

    def drop_pages(self, index, then):
        while index < len(self.pages) and self.pages[index] is None:
            index += 1
        if index == len(self.pages):
            return then
        if self.pages[index] == LOCKED:
            return "drop_locked_page", index, then
        self.set_page(index, None)
        return self.drop_pages(index + 1, then)

    def drop_locked_page(self, index, then):
        return WAIT if self.pages[index] == LOCKED else self.drop_pages(index, then)

    def inval_inode(self, first, then):
        """`first` -1: the attributes alone."""
        self.bump()
        self.valid = False
        return then if first < 0 else self.drop_pages(first // PAGE, then)

    # --- the mount's notifications ---

    def hold(self):
        if self.glock == AWAY:
            self.glock = HELD
            self.view.glock_arrived(len(self.file))

    def size_too_small(self):
        size = len(self.file)
        return self.view.too_small(size) and not (self.learning and self.size >= self.view.shown(size))

    def raise_size(self, then):
        view = self.view
        view.notification_begun()
        view.raise_begun()
        size = view.shown(len(self.file))
        store = "store", size, view.epoch, then
        return self.void(-1, store) if view.raise_needs_voiding(size) else store

    def store(self, size, epoch, then):
        if size > self.size:
            self.bump()
            self.size, self.valid = size, False
        return "stored", size, epoch, then

    def stored(self, size, epoch, then):
        if self.pages[(size - 1) // PAGE] == LOCKED:
            return WAIT
        self.view.size_raised(epoch, size)
        self.view.raise_ended()
        return self.notified(then)

    def notified(self, then):
        self.view.notification_ended()
        return then

    def void(self, first, then):
        self.view.voiding_begun()
        return "inval_inode", first, ("voided", self.view.epoch, then)

    def voided(self, epoch, then):
        self.view.replies_voided(epoch)
        return then

    def learn_size(self, who, then):
        return "learn", who, len(self.file), self.view.epoch, then

    def learn(self, who, size, epoch, then):
        self.learning += 1
        return self.send_getattr(who, ("compare_size", who, size, epoch, then))

    def compare_size(self, who, size, epoch, then, reported):
        if reported != self.size:
            return self.send_getattr(who, ("compare_size", who, size, epoch, then))
        self.learning -= 1
        self.view.size_learned(epoch, size)
        return then

    def attributes(self):
        view, size = self.view, len(self.file)
        cached = self.glock == HELD and not view.hides_size and not view.stays_too_large(size)
        view.attributes_sent(cached=cached)
        return view.shown(size), cached

    # --- GETATTR ---

    def send_getattr(self, who, then):
        self.fresh |= {who}
        return "serve_getattr", who, then

    def serve_getattr(self, who, then):
        self.hold()
        raises = self.size_too_small()
        apply = "apply_getattr", who, *self.attributes(), then
        return self.raise_size(apply) if raises else apply

    def serve_glimpse(self, who, then):
        """The other node answers. The file may change again before the answer is here. A glimpse that is given up ends
        here, because it continues as the operation `stat`."""
        if self.glock != AWAY:
            return self.give_up_glimpse(who, then)
        return "reply_to_glimpse", who, len(self.file), then

    def reply_to_glimpse(self, who, size, then):
        if self.glock != AWAY or self.opened:
            return self.give_up_glimpse(who, then)
        self.view.glimpse_sent(size)
        return "apply_getattr", who, size, False, then

    def give_up_glimpse(self, who, then):
        self.fresh -= {who}
        return (*then, 0)

    def apply_getattr(self, who, size, cached, then):
        fresh = who in self.fresh
        self.fresh -= {who}
        if not fresh or self.unstable:
            return (*then, size)
        self.bump()
        self.valid = cached
        return self.drop_pages(self.set_size(size), (*then, size))

    # --- readers ---

    def next_read(self, who, turn):
        turns = self.bound.reads[who]
        return [("begin_read", who, turn, *each) for each in turns[turn]] if turn < len(turns) else None

    def begin_read(self, who, turn, kind, at):
        if kind == "stat":
            return self.send_getattr(who, ("stat_returns", who, turn))
        if kind == "open":
            return "serve_open", ("stat_returns", who, turn, 0)
        if kind == "glimpse":
            self.fresh |= {who}
            return "serve_glimpse", who, ("stat_returns", who, turn)
        self.allowed = (*self.allowed, (who, at, frozenset()))
        self.allowed = tuple(sorted(self.allowed, key=lambda each: each[0]))
        self.note_right_results()
        read = "read", who, turn, at
        if kind == "read":
            return self.read(who, turn, at)
        if self.glock != AWAY and self.view.is_exact(len(self.file)):
            return read
        teach = "serve_lock", who, read
        return self.void(0, teach) if self.view.earlier_replies else teach

    def serve_open(self, then):
        if self.glock == INVALIDATING:
            return WAIT
        self.hold()
        self.opened = True
        return self.void(-1, ("open_returns", then)) if self.view.glimpsed else then

    def open_returns(self, then):
        return then

    def stat_returns(self, who, turn, _size):
        return self.next_read(who, turn + 1)

    def serve_lock(self, who, then):
        if self.glock == INVALIDATING:
            return WAIT
        self.hold()
        if self.view.too_large(len(self.file)):
            then = self.learn_size(who, then)
        return self.raise_size(then) if self.size_too_small() else then

    def read(self, who, turn, at):
        if at >= self.size and not self.valid:
            return self.send_getattr(who, ("read_page", who, turn, at))
        return self.read_page(who, turn, at)

    def read_page(self, who, turn, at, _size=0):
        if at >= self.size:
            return self.read_returns(who, turn, END)
        page = self.pages[at // PAGE]
        if page == LOCKED:
            return WAIT
        if page is not None:
            return self.read_returns(who, turn, page[at % PAGE])
        self.set_page(at // PAGE, LOCKED)
        self.fresh |= {who}
        return "serve_read", who, turn, at

    def serve_read(self, who, turn, at):
        self.hold()
        size_it = "serve_sized_read", who, turn, at, None
        return self.void(-1, size_it) if self.view.earlier_replies else self.serve_sized_read(who, turn, at, None)

    def serve_sized_read(self, who, turn, at, asked):
        """As sizedreads.py, whose patience ends only when nothing else can happen.
        `asked`: the epoch for which the kernel learns the size."""
        self.hold()
        view, size, first = self.view, len(self.file), at - at % PAGE
        if asked is not None or (view.too_large(size) and first + PAGE > size) or (
            self.writers and view.too_small(min(size, first + PAGE))
        ):  # fmt: skip
            too_large = view.too_large(size) and not (self.learning and self.size <= size)
            if too_large or (self.writers and self.size_too_small()):
                if asked != view.epoch:
                    self.spawn(*self.learn_size((who, view.epoch), ("learned", who, view.epoch)))
                    return "serve_sized_read", who, turn, at, view.epoch
                if any(str((who, asked)) in str(task) for task in self.tasks):
                    return WAIT
        return self.reply_to_read(who, turn, at)

    def reply_to_read(self, who, turn, at, _asked=None):
        self.hold()
        view, size, first = self.view, len(self.file), at - at % PAGE
        view.pages_sent(READER, first + PAGE, size)
        if self.glock == HELD and not view.raising and self.size_too_small():
            self.spawn(*self.raise_size(None))
        return "apply_read", who, turn, at, self.file[first : first + PAGE]

    def learned(self, _who, _epoch):
        return None

    def apply_read(self, who, turn, at, data):
        end = at - at % PAGE + len(data)
        if len(data) < PAGE and who in self.fresh and end < self.size and not self.unstable:
            self.bump()
            self.size = end
        self.fresh -= {who}
        page = data + (0,) * (PAGE - len(data))
        self.set_page(at // PAGE, page)
        return self.read_returns(who, turn, page[at % PAGE] if at < self.size else END)

    # --- the changer ---

    def next_change(self, turn):
        turns = self.bound.changes
        return [("begin_change", turn, each) for each in turns[turn]] if turn < len(turns) else None

    def begin_change(self, turn, operation):
        kind, at = operation
        if kind == "append":
            at = self.size
        if kind == "write" and self.pages[at // PAGE] == LOCKED:
            return WAIT
        self.change = operation
        self.unstable = kind in ("truncate", "fallocate") or (kind == "write" and at >= self.size)
        if kind in ("truncate", "chmod"):
            self.fresh |= {"changer"}
            return "serve_setattr", turn
        if kind in ("fallocate", "fsync"):
            return f"serve_{kind}", turn
        self.set_cells(self.size, at, 0)
        locks = kind == "write" and self.pages[at // PAGE] is None
        if locks:
            self.set_page(at // PAGE, LOCKED)
        elif kind == "write":
            self.set_cells(at, at + 1, LOCAL)
        return "serve_write", turn, at, locks

    def change_file(self):
        self.before, self.file = self.file, changed(self.file, self.change, LOCAL)
        return len(self.before)

    def change_returns(self, turn):
        self.change = self.before = None
        self.unstable = self.raced = False
        return self.next_change(turn + 1)

    def serve_fsync(self, turn):
        self.view.lock_passed()
        return "change_returns", turn

    def serve_write(self, turn, offset, locks):
        if self.glock == INVALIDATING and self.change[0] != "write":
            return WAIT
        late = self.glock == AWAY
        self.hold()
        view, kind, size = self.view, self.change[0], len(self.file)
        append, direct = kind == "append", kind != "write"
        start = size if append else offset
        outdated = view.write_begun(WRITER, offset, start, size, append=append, direct=direct, late=late, drops=True)
        view.extension_sent(self.change_file(), len(self.file), offset + 1)
        self.raced |= offset >= len(self.file)
        apply = "apply_write", turn, offset, locks
        if outdated < 0:
            return apply
        view.notification_begun()
        if not direct:
            self.spawn("inval_inode", outdated, ("notified", None))
            return apply
        view.size_hidden(size)
        return "inval_inode", outdated, ("notified", ("show_size", apply))

    def show_size(self, then):
        self.view.size_shown(len(self.file))
        return then

    def apply_write(self, turn, offset, locks):
        self.bump()
        self.size, self.valid = max(self.size, offset + 1), False
        if locks:
            self.set_page(offset // PAGE, None)
        elif self.change[0] in ("direct", "append"):
            return "drop_overwritten", turn, offset // PAGE
        return self.change_returns(turn)

    def drop_overwritten(self, turn, index):
        if self.pages[index] == LOCKED:
            return WAIT
        self.set_page(index, None)
        return self.change_returns(turn)

    def serve_fallocate(self, turn):
        if self.glock == INVALIDATING:
            return WAIT
        self.hold()
        self.view.extension_sent(self.change_file(), len(self.file), self.change[1])
        return "apply_write", turn, self.change[1] - 1, False

    def serve_setattr(self, turn):
        view = self.view
        if self.change[0] == "truncate" and self.before is None:
            if view.raising:
                return WAIT
            self.hold()
            view.truncation_begun()
            view.truncation_sent(self.change_file(), len(self.file), writers=self.writers)
        self.hold()
        if view.too_small_to_set(len(self.file)):
            return self.raise_size(("serve_setattr", turn))
        self.setattr_made = True
        return "apply_setattr", turn, *self.attributes()

    def apply_setattr(self, turn, size, cached):
        self.valid = cached and "changer" in self.fresh
        self.bump()
        self.set_cells(self.size, size, 0)
        return self.drop_pages(self.set_size(size), ("setattr_returns", turn))

    def setattr_returns(self, turn):
        self.setattr_made = False
        return self.change_returns(turn)

    # --- the other node ---

    def next_remote(self, turn):
        turns = self.bound.remote
        return [("demote", turn, each) for each in turns[turn]] if turn < len(turns) else None

    def demote(self, turn, operation):
        if self.glock == AWAY:
            return self.change_remotely(turn, operation)
        self.glock = INVALIDATING
        return "demote_begin", turn, operation

    def setattr_applied(self):
        return not self.setattr_made

    def demote_begin(self, turn, operation):
        if not self.setattr_applied():
            return WAIT
        return self.demote_pass(turn, operation)

    def demote_pass(self, turn, operation):
        if not self.view.caches:
            return "demote_end", turn, operation
        self.view.invalidation_begun()
        return "inval_inode", 0, ("demote_end", turn, operation)

    def demote_end(self, turn, operation):
        holding = ("serve_sized_read", "open_returns")
        holders = any(task[0] == "voided" and task[2][0] in holding for task in map(_tail, self.tasks))
        if self.view.notifying or holders or not self.setattr_applied():
            return WAIT
        if self.view.caches:
            return self.demote_pass(turn, operation)
        self.void_last_replies()
        self.view.glock_left(len(self.file))
        self.glock = AWAY
        return self.change_remotely(turn, operation)

    def void_last_replies(self):
        """No request is served during this notification, so it is one step together with the end of the demotion."""
        if self.view.replied:
            self.view.voiding_begun()
            self.inval_inode(-1, None)
            self.view.replies_voided(self.view.epoch)

    def change_remotely(self, turn, operation):
        self.file = changed(self.file, operation, REMOTE)
        if self.before is not None:
            self.before = changed(self.before, operation, REMOTE)
            self.raced |= operation[0] == "truncate"
        return self.next_remote(turn + 1)


def _tail(task):
    return task[2] if task[0] == "inval_inode" else task


def explore(bound, state_type=State):
    """Returns the number of states. Raises Violation with the shortest list of steps that leads to it."""
    came_from = {}
    order = defaultdict(count().__next__)  # of tasks, so that equal states have equal keys
    for size in bound.sizes:
        state = state_type(bound, size)
        for tasks in state.beginnings():
            state.tasks = tasks
            came_from[state.key()] = None
    waiting = deque(came_from)

    def reach(source, step):
        reached = state.key()
        if reached not in came_from:
            came_from[reached] = source, step
            waiting.append(reached)

    while waiting:
        assert len(came_from) < STATES_MAX, "a counter probably rises in a loop"
        key = waiting.popleft()
        tasks, moved = key[0][-1], False
        for index, task in enumerate(tasks):
            state.restore(key)
            state.tasks = tasks[:index] + tasks[index + 1 :]
            try:
                result = getattr(state, task[0])(*task[1:])
                if result == WAIT:
                    continue
                state.check()
            except Violation as violation:
                raise Violation(f"{violation}, after\n{_steps(came_from, key, task)}") from None
            moved = True
            state.note_right_results()
            rest = state.tasks
            for following in result if isinstance(result, list) else [result]:
                state.tasks = tuple(sorted((*rest, following) if following else rest, key=order.__getitem__))
                reach(key, task)
        if tasks and not moved:
            state.restore(key)
            state.tasks = tuple(
                ("reply_to_read", *task[1:]) if task[0] == "serve_sized_read" else task for task in tasks
            )
            if state.tasks == tasks:
                raise Violation(f"these tasks wait for ever: {tasks}, after\n{_steps(came_from, key, ())}")
            reach(key, ("the patience ends",))
    return len(came_from)


def _steps(came_from, key, last):
    steps = [last]
    while came_from[key] is not None:
        key, task = came_from[key]
        steps.append(task)
    return "\n".join(f"  {step}" for step in reversed(steps) if step)

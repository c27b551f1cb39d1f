"""The ioctl on a directory by which `corral gfs quota` reaches the process that serves a mount
(docs/internals/format/mounts.md)."""

import errno
import logging
from pathlib import Path
from typing import Annotated, Final, Literal

import msgspec

from corral.api.gfs import Caller
from corral.api.quotas import ID_MAX, LIMIT_MAX, Kind, Limiting, Quota, State
from corral.base.errors import ClusterError
from corral.fuse.ioctl.framing import Ioctl, opened, refusal_of, unpack

IOCTL: Final = Ioctl(4, 8192)
PAGE: Final = 64  # A reply has at most so many quotas.


log = logging.getLogger("corral.fuse")


class QuotaRequest(msgspec.Struct, frozen=True, omit_defaults=True):
    """A command. The kind "directory" means the directory of the ioctl. A list continues behind `kind` and `id`."""

    type: Literal["on", "off", "set", "clear", "show", "list"]
    kind: Kind | None = None
    id: Annotated[int, msgspec.Meta(ge=0, le=ID_MAX)] = 0
    limit_bytes: Annotated[int, msgspec.Meta(ge=0, le=LIMIT_MAX)] | None = None
    limit_files: Annotated[int, msgspec.Meta(ge=0, le=LIMIT_MAX)] | None = None


class QuotaReply(msgspec.Struct):
    """The state after a command, and the quotas that it concerns. `error` is empty after a success."""

    error: str = ""
    state: State = "off"
    quotas: list[Quota] = []


async def serve(filesystem: object, directory: int, caller: Caller, data: bytes) -> bytes:
    """Carries out a request in the mount, and returns the reply. Raises OSError(EINVAL) for an invalid request."""
    if not isinstance(filesystem, Limiting):
        raise OSError(errno.ENOSYS, "this filesystem has no quotas")
    request: QuotaRequest = unpack(data, QuotaRequest)
    try:
        _check_right(request, caller)
        quotas = await _carry_out(filesystem, request, directory)
        reply = QuotaReply("", await filesystem.quota_state(), quotas)
    except OSError as error:
        reply = QuotaReply(refusal_of(error))
    if request.type not in ("show", "list") and not caller.uid:
        log.info("quotas: %s: %s", msgspec.json.encode(request).decode(), reply.error or "done")
    while len(encoded := IOCTL.pack(reply)) > IOCTL.size:
        reply.quotas.pop()
    return encoded


def _check_right(request: QuotaRequest, caller: Caller) -> None:
    """Lets every user see the own quotas, and that of a directory that the user can open, as `df` does."""
    own = {"user": caller.uid, "group": caller.gid, "directory": request.id}
    if caller.uid and not (request.type == "show" and own.get(request.kind or "") == request.id):
        raise OSError(errno.EPERM, "only root may do that; `corral gfs quota show PATH` shows your own quotas")


async def _carry_out(filesystem: Limiting, request: QuotaRequest, directory: int) -> list[Quota]:
    kind = request.kind
    if request.type in ("on", "off"):
        await filesystem.switch_quotas(on=request.type == "on")
        return []
    if request.type == "list":
        return await filesystem.list_quotas(None if kind is None else (kind, request.id), PAGE)
    if kind is None:
        raise OSError(errno.EINVAL, "the request names no user, group or directory")
    identity = directory if kind == "directory" else request.id
    if request.type == "set":
        await filesystem.set_quota(kind, identity, request.limit_bytes, request.limit_files)
    elif request.type == "clear":
        await filesystem.clear_quota(kind, identity)
    quota = await filesystem.get_quota(kind, identity)
    return [] if quota is None else [quota]


def ask(path: Path, request: QuotaRequest) -> QuotaReply:
    """Sends a request to the mount that has the directory `path`. Raises ClusterError."""
    with opened(path, str(path), {}, writes=request.type not in ("show", "list")) as directory:
        reply = msgspec.json.decode(IOCTL.call(directory, IOCTL.pack(request)), type=QuotaReply)
    if reply.error:
        raise ClusterError(f"{path}: {reply.error}")
    return reply


def list_all(path: Path) -> QuotaReply:
    """Returns all quotas of the filesystem that has the directory `path`. Raises ClusterError."""
    whole = page = ask(path, QuotaRequest("list"))
    while page.quotas:
        page = ask(path, QuotaRequest("list", page.quotas[-1].kind, page.quotas[-1].id))
        whole.quotas += page.quotas
    return whole

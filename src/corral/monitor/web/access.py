"""The token without which the page shows nothing, and the headers that limit what a page may do.

`corral web` prints the address with the token. The page moves it from the address into its sessionStorage, which
belongs to one port, and sends it in a header. A cookie would go to all ports of the host. The files of the page have no
data, and need no token.

ACCESS-11  The token of the dashboard reaches no other port and no journal, and no data is served without it.
"""

import hmac
import os
import secrets
import stat
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Final, final

from starlette.datastructures import Headers, MutableHeaders
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from corral.base.errors import ClusterError
from corral.real.paths import exists

TOKEN_BYTES: Final = 36
LOGGED_LENGTH: Final = 43  # The tokens of version 0.5.0 have so many characters, and its service has logged them.
TOKEN_MIN: Final = 32  # characters of a token that an operator has written
HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; "
    "img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'; trusted-types 'none'",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-store",
}


def token_in(path: Path, *, creates: bool = True) -> str:
    """The token in that file, which only its owner may read. If it `creates`, a missing file is made, and the file must
    belong to this user or to root. Raises ClusterError."""
    try:
        if creates and not exists(path):
            _create(path)
        with path.open(encoding="ascii") as file:
            status = os.fstat(file.fileno())
            token = file.read(1000).strip()
    except (OSError, UnicodeDecodeError) as error:
        reason = error.strerror if isinstance(error, OSError) else "it is not text"
        if not creates:
            step = "start the service corral-web, and run this command as root"
            raise ClusterError(f"the token in {path} cannot be read ({reason}); {step}") from None
        raise ClusterError(f"{path} cannot keep the token ({reason}); name another file with --token-file") from None
    if (creates and status.st_uid not in (0, os.geteuid())) or stat.S_IMODE(status.st_mode) & 0o077:
        raise ClusterError(f"other users may read the token in {path}; remove this file, and a new token is made")
    if len(token) < TOKEN_MIN or not (token.isascii() and token.replace("-", "").replace("_", "").isalnum()):
        raise ClusterError(f"{path} has no token of at least {TOKEN_MIN} letters and digits; remove this file")
    return token


def unlogged_token_in(path: Path) -> str:
    """Like `token_in`, but replaces a token that an earlier service has written into the journal."""
    if len(token_in(path)) == LOGGED_LENGTH:
        with suppress(OSError):  # A file in a directory of the operator stays.
            path.unlink()
    return token_in(path)


def _create(path: Path) -> None:
    """Whole or not at all. If another process was first, its file stays."""
    new = path.with_name(f".{path.name}.{os.getpid()}")
    with open(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW, 0o600), "w") as file:
        file.write(f"{secrets.token_urlsafe(TOKEN_BYTES)}\n")
    try:
        os.link(new, path)
    except FileExistsError:
        pass
    finally:
        new.unlink()


@final
class Guard:
    """An ASGI application around the page. Only the paths `public` need no token."""

    def __init__(self, app: ASGIApp, token: str, public: Collection[str]) -> None:
        self._app = app
        self._expected = f"Bearer {token}".encode()
        self._public = public

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            return

        async def send_limited(message: Message) -> None:
            if message["type"] == "http.response.start":
                MutableHeaders(raw=message["headers"]).update(HEADERS)
            await send(message)

        given = Headers(scope=scope).get("Authorization", "").encode()
        if scope["path"] in self._public or hmac.compare_digest(given, self._expected):
            await self._app(scope, receive, send_limited)
        else:
            text = "This page needs its token. Open the address that `corral web` printed.\n"
            await PlainTextResponse(text, 401, {"WWW-Authenticate": "Bearer"})(scope, receive, send_limited)

"""The token without which the page shows nothing, and the headers that limit what a page may do.

`corral web` prints the address with the token. The first answer puts it into a cookie, and the page then removes it
from the address. The name of the cookie depends on the token, because browsers send the cookies of a host to all its
ports, and several nodes can be watched through tunnels to one host.
"""

import hashlib
import hmac
import os
import secrets
import stat
from pathlib import Path
from typing import Final, final

from starlette.datastructures import MutableHeaders
from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from corral.base.errors import ClusterError
from corral.real.paths import exists

TOKEN_BYTES: Final = 32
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


def token_in(path: Path) -> str:
    """The token in that file, which only its owner may read. Creates the file if it is missing. Raises ClusterError."""
    try:
        if not exists(path):
            _create(path)
        with path.open(encoding="ascii") as file:
            status = os.fstat(file.fileno())
            token = file.read(1000).strip()
    except (OSError, UnicodeDecodeError) as error:
        reason = error.strerror if isinstance(error, OSError) else "it is not text"
        raise ClusterError(f"{path} cannot keep the token ({reason}); name another file with --token-file") from None
    if status.st_uid not in (0, os.geteuid()) or stat.S_IMODE(status.st_mode) & 0o077:
        raise ClusterError(f"other users may read the token in {path}; remove this file, and a new token is made")
    if len(token) < TOKEN_MIN or not (token.isascii() and token.replace("-", "").replace("_", "").isalnum()):
        raise ClusterError(f"{path} has no token of at least {TOKEN_MIN} letters and digits; remove this file")
    return token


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
    """An ASGI application around the page."""

    def __init__(self, app: ASGIApp, token: str) -> None:
        self._app = app
        self._token = token.encode()
        self._cookie = f"corral-{hashlib.sha256(self._token).hexdigest()[:8]}"

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            return
        request = Request(scope)
        given = request.query_params.get("token")
        new = given is not None and self._is_token(given)

        async def send_limited(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(raw=message["headers"])
                headers.update(HEADERS)
                if new:
                    value = f"{self._cookie}={self._token.decode()}; Path=/; HttpOnly; SameSite=Strict"
                    headers.append("Set-Cookie", value)
            await send(message)

        if new or self._is_token(request.cookies.get(self._cookie, "")):
            await self._app(scope, receive, send_limited)
        else:
            text = "This page needs its token. Open the address that `corral web` printed.\n"
            await PlainTextResponse(text, 401)(scope, receive, send_limited)

    def _is_token(self, given: str) -> bool:
        return hmac.compare_digest(given.encode(errors="replace"), self._token)

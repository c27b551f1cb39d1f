"""Removes the secrets of fence devices and providers from texts, before they are logged or leave their node.

Any parameter of any agent may be a password. So a value is public only if its name is in PUBLIC and it has the form of
an address, a path or a number. A text loses every other value, and also its parts and its escaped forms, because an
agent may print the password out of a URL, or quote it.
"""

import json
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, final
from urllib.parse import quote

from corral.base.text import printable
from corral.base.units import TRUE
from corral.config.fence import FALSE, parameter_name

SHORT_NUMBER: Final = re.compile(r"[0-9.]{1,3}")  # Such a value stands in too many texts to be hidden.
HIDDEN: Final = "***"
_PUBLIC_NAMES: Final = """
    delay devices hostname inet4_only inet6_only ip ipaddr ipport lanplus login_timeout machine method missing_as_off
    network_fencing plug port port_as_ip power_timeout power_wait retry_on secure shell_timeout snmp_version ssh ssl
    ssl_insecure ssl_secure status_file use_sudo verbose
"""
PUBLIC: Final = frozenset(_PUBLIC_NAMES.split())
SWITCHES: Final = FALSE | TRUE  # a text keeps these words, whichever parameter has them
WORD_MAX: Final = 3  # a value of at most this length is removed only where it is a whole word
PART_MIN: Final = 6

_PLAIN: Final = re.compile(r"[\w ./:,\[\]-]*")
_SEPARATORS: Final = re.compile(r"""[\s:@=&?,;"']+""")
# No log of corral should have a private key or the token of the page, but other programs may write to the same file.
_ALWAYS: Final = (r"-----BEGIN [A-Z ]*PRIVATE KEY-----[\w\s+/=]*", r"(?<=token=)[\w-]{20,}")


def is_public(name: str, value: str) -> bool:
    return parameter_name(name) in PUBLIC and _PLAIN.fullmatch(value) is not None


def secrets_in(parameters: Mapping[str, str]) -> Iterator[str]:
    return (value for name, value in parameters.items() if not is_public(name, value))


def secrets_of(settings: object, name: str = "") -> Iterator[str]:
    """Returns the secret texts in the table of a provider, also those of nested tables and arrays."""
    if isinstance(settings, Mapping):
        for key, value in settings.items():
            yield from secrets_of(value, key)
    elif isinstance(settings, list):
        for value in settings:
            yield from secrets_of(value)
    elif isinstance(settings, str) and settings and not is_public(name, settings):
        yield settings


@final
class Redactor:
    def __init__(self, secrets: Iterable[str]) -> None:
        forms = {form for secret in secrets for form in _forms(secret) if form.lower() not in SWITCHES}
        patterns = [
            re.escape(form) if len(form) > WORD_MAX else rf"(?<!\w){re.escape(form)}(?!\w)"
            for form in sorted(forms, key=lambda form: (-len(form), form))
        ]
        self._pattern: Final = re.compile("|".join([*_ALWAYS, *patterns]))

    def text(self, text: str) -> str:
        return self._pattern.sub(HIDDEN, text)

    def data(self, value: object) -> object:
        """Returns a copy of plain data. The keys of maps stay, because they are the names of fields."""
        if isinstance(value, str):
            return self.text(value)
        if isinstance(value, bytes):
            return self.text(value.decode(errors="surrogateescape")).encode(errors="surrogateescape")
        if isinstance(value, dict):
            return {key: self.data(each) for key, each in value.items()}
        if isinstance(value, list | tuple):
            return [self.data(each) for each in value]
        return value


def _forms(secret: str) -> Iterator[str]:
    parts = [part for part in _SEPARATORS.split(secret) if len(part) >= PART_MIN]
    for each in (secret, secret.strip().strip('"'), *parts):  # the library of fence-agents removes the quotes
        yield from (each, printable(each), json.dumps(each)[1:-1], repr(each)[1:-1], repr(each.encode())[2:-1])
        yield quote(each, safe="")

"""The SOCKS5 proxy for outbound connections, such as `socks5://127.0.0.1:1055`."""

import ipaddress
from dataclasses import dataclass, field
from urllib.parse import unquote, urlsplit

from ringgossip.errors import UsageError
from ringgossip.identity import Address

# `socks5h` means that the proxy resolves host names, which we request with either scheme.
_SCHEMES = ("socks5", "socks5h")
_MAX_FIELD_BYTES = 255  # bytes of a name or password (RFC 1929)


def is_socks(text: str) -> bool:
    """Return whether `text` is a SOCKS5 URL."""
    scheme, colon, _ = text.partition("://")
    return bool(colon) and scheme.lower() in _SCHEMES


def _matches(entry: str, address: Address) -> bool:
    """Match one entry of `NO_PROXY`: `*`, a domain, an IP address or a CIDR range; or a host with `:PORT`."""
    host = address.host.lower().rstrip(".")
    if entry.count(":") == 1 or entry.startswith("["):
        entry = entry.removesuffix(f":{address.port}").strip("[]")
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:
        domain = entry.removeprefix("*.").strip(".")
        return domain in ("*", host) or host.endswith(f".{domain}")
    try:
        return entry == "*" or ip in ipaddress.ip_network(entry, strict=False)
    except ValueError:
        return False


@dataclass(frozen=True, slots=True)
class Proxy:
    """A SOCKS5 proxy's address and optional login."""

    address: Address
    user: str = ""
    password: str = field(default="", repr=False)
    bypass: tuple[str, ...] = ()  # the entries of `NO_PROXY`

    @classmethod
    def parse(cls, text: str) -> Proxy:
        """Parse `socks5://[USER:PASSWORD@]HOST:PORT`. Raises `UsageError`, without the password."""
        example = "write socks5://HOST:PORT, for example socks5://127.0.0.1:1055"
        if not is_socks(text):
            raise UsageError(f"is not a SOCKS5 proxy: {example}")
        try:
            parts = urlsplit(text)
            host, port = parts.hostname, parts.port or 1080
        except ValueError:
            host = None
        if not host:
            raise UsageError(f"has no valid host and port: {example}")
        if parts.path.strip("/") or parts.query or parts.fragment:
            raise UsageError(f"has more than a host and a port: {example}")
        user, password = unquote(parts.username or ""), unquote(parts.password or "")
        if max(len(user.encode()), len(password.encode())) > _MAX_FIELD_BYTES:
            raise UsageError(f"has a name or password of more than {_MAX_FIELD_BYTES} bytes")
        address = Address.parse(f"[{host}]:{port}" if ":" in host else f"{host}:{port}")
        return cls(address, user, password)

    def serves(self, address: Address) -> bool:
        """Return whether `address` may be reached through the proxy, rather than being listed in `bypass`."""
        return not any(_matches(entry.lower(), address) for entry in self.bypass)

    def __str__(self) -> str:
        """Return the URL, with the password masked."""
        secret = ":***" if self.password else ""
        return f"socks5://{f'{self.user}{secret}@' if self.user else ''}{self.address}"

"""Keys, and the trailers that protect datagrams."""

import zlib
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand

RIGHTS = {"r": 1, "w": 2, "a": 4}
ALL_RIGHTS = 7
SEALED = 0x20
LINK_END_SIZE = 24


def derive(secret: bytes, label: str, info: bytes = b"", size: int = 32) -> bytes:
    return HKDFExpand(SHA256(), size, f"haystack 1 {label}\0".encode() + info).derive(secret)


def crc(data: bytes) -> bytes:
    return zlib.crc32(data).to_bytes(4)


@dataclass(frozen=True, repr=False)
class Key:
    """A client key."""

    secret: bytes
    rights: int

    @classmethod
    def from_cluster_key(cls, secret: bytes) -> Self:
        return cls(derive(secret, "client", bytes([ALL_RIGHTS])), ALL_RIGHTS)

    @classmethod
    def read(cls, path: Path) -> Self:
        """The first key of a file, which is the primary one."""
        lines = (line.split() for line in path.read_text().splitlines() if not line.startswith("#"))
        match next(filter(None, lines), None):
            case ["haystack-cluster-key-1", secret]:
                return cls.from_cluster_key(bytes.fromhex(secret))
            case ["haystack-client-key-1", rights, secret]:
                return cls(bytes.fromhex(secret), sum(RIGHTS[right] for right in rights))
        raise ValueError(f"{path} has no cluster key or client key; create one with `haystackctl key client`")

    @property
    def id(self) -> bytes:
        return (int.from_bytes(derive(self.secret, "key id", size=4)) or 1).to_bytes(4)


@dataclass(frozen=True)
class Checksum:
    """The trailer without a key. It also covers `unsent`."""

    unsent: bytes
    flag = 0
    size = 4

    def protect(self, header: bytes, _number: int, body: bytes) -> bytes:
        return header + body + crc(self.unsent + header + body)

    def open(self, header: bytes, _number: int, protected: bytes) -> bytes | None:
        body, trailer = protected[: -self.size], protected[-self.size :]
        return body if trailer == crc(self.unsent + header + body) else None


class Seal:
    """The trailer with a key. It also covers `unsent`."""

    flag = SEALED
    size = 16

    def __init__(self, aes_key: bytes, unsent: bytes) -> None:
        self.cipher = AESGCM(aes_key)
        self.unsent = unsent

    def protect(self, header: bytes, number: int, body: bytes) -> bytes:
        return header + self.cipher.encrypt(number.to_bytes(12), body, header + self.unsent)

    def open(self, header: bytes, number: int, protected: bytes) -> bytes | None:
        try:
            return self.cipher.decrypt(number.to_bytes(12), protected, header + self.unsent)
        except InvalidTag:
            return None


Trailer = Checksum | Seal


def long_trailer(key: Key | None, process_random: bytes, bound: bytes) -> Trailer:
    if key is None:
        return Checksum(bound)
    return Seal(derive(key.secret, "long", process_random), bound or bytes(LINK_END_SIZE))


def short_trailer(key: Key | None, context: bytes) -> Trailer:
    if key is None:
        return Checksum(context)
    return Seal(derive(key.secret, "association", context), b"")

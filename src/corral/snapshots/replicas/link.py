"""Carries compressed messages over two pipes. All methods block, and raise ClusterError."""

import os
import re
import select
import time
from collections.abc import Callable
from compression import zstd
from typing import Final, final

import msgspec

from corral import ClusterError
from corral.snapshots.replicas.messages import VERSION, Failed, Message, Working
from corral.snapshots.replicas.results import TEXT_MAX

GREETING: Final = b"corral replica %04d\n"
FRAME_MAX: Final = 9 << 20
SILENCE_S: Final = 600
STEP: Final = 1 << 18
OPTIONS: Final[dict[int, int]] = {
    zstd.CompressionParameter.compression_level: 1,
    zstd.CompressionParameter.checksum_flag: 1,
}


_decoder: Final = msgspec.msgpack.Decoder(Message)


class Disconnected(ClusterError):
    """The other side has ended, or is silent."""


class Invalid(ClusterError):
    def __init__(self, reason: object) -> None:
        super().__init__(f"the stream is invalid: {str(reason)[:200]}; try again, and check the versions of corral")


class WrongBase(ClusterError):
    """A difference cannot be used, for example because the last point differs from its snapshot."""


def frame(message: Message) -> bytes:
    """Any thread may call this."""
    packed: bytes = zstd.compress(msgspec.msgpack.encode(message), options=OPTIONS)
    return len(packed).to_bytes(4, "big") + packed


def unpack(packed: bytes | bytearray) -> Message:
    try:
        unpacker = zstd.ZstdDecompressor(options={zstd.DecompressionParameter.window_log_max: 24})
        content = unpacker.decompress(packed, FRAME_MAX)
        if not unpacker.eof or unpacker.unused_data:
            raise Invalid("a message is too long or incomplete")
        message: Message = _decoder.decode(content)
    except (zstd.ZstdError, msgspec.DecodeError, ValueError, RecursionError) as error:
        raise Invalid(error) from None
    return message


@final
class Link:
    """One end of a connection. It reads while it writes, so that two writers cannot block each other. `errors` is the
    standard error of the other side. At most `bandwidth` bytes leave in a second, unless that is 0."""

    def __init__(self, reader: int, writer: int, errors: int | None = None, bandwidth: int = 0) -> None:
        self._reader: Final = reader
        self._writer: Final = writer
        self._open: Final = {reader} if errors is None else {reader, errors}
        self._bandwidth: Final = bandwidth
        self._input: Final = bytearray()
        self._complaint = b""
        self._due = 0.0
        self.tell: Callable[[str], None] | None = None  # Only a sender accepts reports of progress.
        self.traffic = 0
        self.silence_s = SILENCE_S
        os.set_blocking(writer, False)
        bytes(FRAME_MAX)  # Once glibc has freed so large a block, it keeps the pages of each message for the next one.

    def greet(self) -> None:
        """Each side names its highest version, and both use the lower one."""
        self.write(own := GREETING % VERSION)
        if not re.fullmatch(rb"corral replica (?!0000)\d{4}\n", line := bytes(self._read(len(own)))):
            raise ClusterError(f"the other side has sent {line!r}; it must run corral, and its shell must be silent")

    def _wait(self, *, writes: bool) -> None:
        poll = select.poll()
        for descriptor in self._open:
            poll.register(descriptor, select.POLLIN)
        if writes:
            poll.register(self._writer, select.POLLOUT)
        if not (events := dict(poll.poll(1000 * self.silence_s))):
            raise Disconnected(
                f"the other side has been silent for {self.silence_s} s; check its disks and the network"
            )
        for descriptor in self._open & events.keys():
            try:
                data = os.read(descriptor, STEP)
            except ConnectionError:
                data = b""
            if not data:
                self._open.remove(descriptor)
            elif descriptor == self._reader:
                self._input.extend(data)
                self.traffic += len(data)
            else:
                self._complaint = (self._complaint + data)[-TEXT_MAX:]

    def _read(self, count: int) -> bytearray:
        while len(self._input) < count:
            if not self._open:
                words = " ".join(self._complaint.decode(errors="replace").split())
                raise Disconnected(f"the connection has ended: {words or 'the other side gave no reason'}")
            self._wait(writes=False)
        data = self._input[:count]
        del self._input[:count]
        return data

    def write(self, data: bytes) -> bool:
        """Returns False if the other side has ended."""
        rest = memoryview(data)
        while rest:
            try:
                count = os.write(self._writer, rest[: self._bandwidth // 10 or None])
            except BlockingIOError:
                if len(self._input) > 8 * FRAME_MAX:
                    raise Invalid("the other side does not read its answers") from None
                self._wait(writes=True)
                continue
            except ConnectionError:
                return False
            rest = rest[count:]
            self.traffic += count
            if self._bandwidth:
                self._due = max(self._due, time.monotonic() - 0.1) + count / self._bandwidth
                time.sleep(max(0, self._due - time.monotonic()))
        return True

    def send(self, message: Message | bytes) -> None:
        """Sends a message, or the result of `frame`."""
        if not self.write(message if isinstance(message, bytes) else frame(message)):
            while True:
                self.receive()  # This raises the reason in the end.

    def receive(self) -> Message:
        while True:
            if (length := int.from_bytes(self._read(4), "big")) > FRAME_MAX:
                raise Invalid(f"a message has {length} bytes")
            message = unpack(self._read(length))
            if isinstance(message, Failed):
                kind = WrongBase if message.is_wrong_base else ClusterError
                raise kind(f"the receiver reports: {message.text[:TEXT_MAX]}")
            if not isinstance(message, Working) or self.tell is None:
                return message
            self.tell(f"the receiver {message.text[:TEXT_MAX]}")

    def expect[T](self, kind: type[T]) -> T:
        return required(self.receive(), kind)


def required[T](message: Message, kind: type[T]) -> T:
    if not isinstance(message, kind):
        raise Invalid(f"{type(message).__name__} has come in place of {kind.__name__}")
    return message

"""Makes OpenSSL process many TLS records in one call, which the `ssl` module cannot do.

`ssl` returns to Python after each record of 16 KiB, and makes one or two system calls for it. If
another thread runs Python code, as an input generator does, each return also waits 5 ms for the
GIL. This module attaches OpenSSL's own buffering filters (`BIO_f_buffer`) to a connection that
`ssl` has established. The handshake, the authentication and the cipher stay as they are.
"""

import ctypes
import errno
import os
import ssl
import weakref

from tf_syncdist.transport.wire import openssl

# The most plaintext in one TLS record.
RECORD_BYTES = 2**14

# The ciphertext of one system call. It should stay in the cache of a core.
_BUFFER_BYTES = 2**17
# `BIO_read` counts in a C int.
_MAX_READ_BYTES = 2**30

# From openssl/bio.h.
_BIO_NOCLOSE = 0
_BIO_FLAGS_SHOULD_RETRY = 8
_BIO_CTRL_PENDING = 10
_BIO_CTRL_FLUSH = 11
_BIO_C_SET_SSL = 109
_BIO_C_SET_BUFF_SIZE = 117


def attach(connected: ssl.SSLSocket) -> RecordBatches | None:
    """Adds buffers to an established connection; returns `None` where that is not supported."""
    native = openssl.native_connection(connected)
    return None if native is None else RecordBatches(*native, connected.fileno())


class RecordBatches:
    """The buffers of one connection. Not thread-safe, and the socket must be open in every call.

    From now on, all reads must go through this object, and `flush` must follow `SSLSocket.write`.

    Args:
        owner: The Python object that frees the `SSL *` in `pointer`.
    """

    def __init__(self, library: ctypes.CDLL, owner: object, pointer: int, descriptor: int) -> None:
        self._library = library
        self._ciphertext = _allocated(library.BIO_new(library.BIO_f_buffer()))
        _allocated(library.BIO_ctrl(self._ciphertext, _BIO_C_SET_BUFF_SIZE, _BUFFER_BYTES, None))
        socket_bio = _allocated(library.BIO_new_socket(descriptor, _BIO_NOCLOSE))
        library.BIO_push(self._ciphertext, socket_bio)
        library.SSL_set_bio(pointer, self._ciphertext, self._ciphertext)
        # Freeing the filters must not send an alert: the descriptor may be another file's by then.
        library.SSL_set_quiet_shutdown(pointer, 1)

        self._one_record = _allocated(library.BIO_new(library.BIO_f_ssl()))
        library.BIO_ctrl(self._one_record, _BIO_C_SET_SSL, _BIO_NOCLOSE, pointer)
        # For a read that exceeds its own 4 KiB, this filter stores nothing. It only repeats the
        # read until the caller's buffer is full.
        self._many_records = _allocated(library.BIO_new(library.BIO_f_buffer()))
        library.BIO_push(self._many_records, self._one_record)
        # At exit, daemon threads may still be reading.
        weakref.finalize(self, _free, library, self._many_records, owner).atexit = False

    def read_into(self, view: memoryview, fills: bool) -> int:
        """Decrypts from a blocking socket; returns the number of bytes.

        Args:
            fills: Whether to wait for further records until a large `view` is full.

        Returns:
            0 if the stream has ended, or if a record has failed its authentication.

        Raises:
            BlockingIOError: If nothing has arrived within the socket's `SO_RCVTIMEO`.
        """
        bio = self._many_records if fills and len(view) > RECORD_BYTES else self._one_record
        start = ctypes.byref(ctypes.c_char.from_buffer(view))
        while True:
            ctypes.set_errno(0)
            count: int = self._library.BIO_read(bio, start, min(len(view), _MAX_READ_BYTES))
            if count > 0:
                return count
            if not self._was_interrupted(bio):
                return 0

    def flush(self) -> None:
        """Sends the buffered ciphertext.

        Raises:
            BlockingIOError: If a non-blocking socket is full. The next call continues.
        """
        while self._library.BIO_ctrl(self._ciphertext, _BIO_CTRL_FLUSH, 0, None) <= 0:
            if not self._was_interrupted(self._ciphertext):
                raise BrokenPipeError("the connection is closed")

    def pending(self) -> int:
        """Returns a positive number if received bytes are buffered."""
        return int(self._library.BIO_ctrl(self._one_record, _BIO_CTRL_PENDING, 0, None))

    def _was_interrupted(self, bio: int) -> bool:
        """Returns whether to repeat a failed call; raises the error of its system call, if any."""
        code = ctypes.get_errno()
        # The thread's next TLS call, on any connection, would report what is left in this queue.
        self._library.ERR_clear_error()
        if code not in (0, errno.EINTR):
            raise OSError(code, os.strerror(code))
        return bool(self._library.BIO_test_flags(bio, _BIO_FLAGS_SHOULD_RETRY))


def _allocated(result: int | None) -> int:
    if not result:
        raise MemoryError("OpenSSL could not allocate a buffer")
    return result


def _free(library: ctypes.CDLL, filters: int, owner: object) -> None:
    """Frees the filters while `owner` still keeps their connection alive."""
    library.BIO_free_all(filters)

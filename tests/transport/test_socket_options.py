"""Socket options work on builds of Python that lack their names."""

import os
import socket
import time

from tf_syncdist.cluster import linux_constants
from tf_syncdist.transport.wire.message_socket import MessageSocket


def test_the_constants_are_those_of_python_where_it_has_them():
    homes = {"CLOCK": time, "O": os, "TCP": socket}
    for name in filter(str.isupper, dir(linux_constants)):
        value = getattr(linux_constants, name)
        assert getattr(homes[name.partition("_")[0]], name, value) == value, name


def test_unsent_bytes_are_limited_without_the_name_of_the_option(monkeypatch):
    option = getattr(socket, "TCP_NOTSENT_LOWAT", 25)
    monkeypatch.delattr(socket, "TCP_NOTSENT_LOWAT", raising=False)
    monkeypatch.delattr(socket, "TCP_USER_TIMEOUT", raising=False)
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname(), timeout=60) as connection,
    ):
        MessageSocket(connection).limit_unsent()
        assert 0 < connection.getsockopt(socket.IPPROTO_TCP, option) <= 2**20

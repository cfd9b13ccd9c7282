"""The options of data sockets, also on builds of Python that lack their names."""

import contextlib
import os
import queue
import socket
import time

import pytest

from tf_syncdist.cluster import linux_constants
from tf_syncdist.transport.wire.call_guard import Refusals
from tf_syncdist.transport.wire.message_socket import DIRECTIONS, FURTHER_DIRECTIONS, MessageSocket
from tf_syncdist.transport.wire.socket_port import SocketPort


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


@pytest.mark.parametrize("is_further", [False, True])
def test_only_the_sender_of_a_stream_outlasts_the_keepalive_probes(is_further):
    """`TCP_USER_TIMEOUT` overrides the number of probes, and also limits how long data may wait."""

    def seconds_of(end):
        options = socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT
        idle, interval, count, milliseconds = (
            end._plain.getsockopt(socket.IPPROTO_TCP, option)
            for option in (*options, linux_constants.TCP_USER_TIMEOUT)
        )
        assert idle + interval * count == 40
        return milliseconds / 1000

    accepted = queue.SimpleQueue()
    with contextlib.ExitStack() as stack:
        port = SocketPort("127.0.0.1", None, Refusals(print))
        stack.callback(port.close)
        key = port.expect(lambda *ends: [*map(accepted.put, ends)])
        ends = []
        for direction in FURTHER_DIRECTIONS if is_further else DIRECTIONS:
            if is_further:
                port.serve(key + direction, accepted.put)
            ends.append(MessageSocket.connect("127.0.0.1", port.port, key + direction, None, 60))
            ends += [accepted.get(timeout=60)] if is_further else []
        if not is_further:
            ends = [ends[0], accepted.get(timeout=60), ends[1], accepted.get(timeout=60)]
        for end in ends:
            stack.callback(end.close)
        assert [*map(seconds_of, ends)] == [120, 40, 40, 120]

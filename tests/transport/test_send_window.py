"""How much a connection may have on its way, by what its packets do."""

import socket

import pytest

from tf_syncdist.transport.wire.send_window import LinkShare, RoundTrip, SendWindow


def window(connections: int, least: int = 50) -> SendWindow:
    return SendWindow(connections, RoundTrip(least, least))


def test_connections_share_what_a_queue_can_take() -> None:
    assert [window(n).nbytes for n in (0, 1, 2, 4, 7)] == [None, None, 65536, 32768, 18724]
    # A few packets are needed, however many there are.
    assert window(100).nbytes == 16384


def test_far_machines_need_more_on_the_way_than_a_queue_takes() -> None:
    far = window(7, 20_000)
    assert far.nbytes is None and not far.look(RoundTrip(20_000, 20_000))


def test_a_longer_way_alone_is_no_queue() -> None:
    found = window(7, 900)
    assert found.look(RoundTrip(1500, 900)) and found.nbytes == 2 * 18724


def test_more_is_allowed_as_long_as_packets_do_not_wait() -> None:
    found = window(7)
    sizes = []
    for now in (100, 900, 1500, 100, 100, 100, 5000, 5000, 5000, 5000, 5000):
        found.look(RoundTrip(now, 50))
        sizes.append(found.nbytes)
    first = 18724
    assert sizes[:4] == [2 * first, 4 * first, 4 * first, 8 * first]
    assert sizes[4:6] == [200 * 1024] * 2
    assert sizes[6:] == [102400, 51200, 25600, first, first]
    assert not found.look(RoundTrip(5000, 50))


def test_on_a_long_and_fast_link_the_system_decides_until_packets_wait() -> None:
    found = window(7, 500)
    sizes = []
    for now in (600, 600, 600, 600, 600, 1700, 2600, 600, 600, 600):
        found.look(RoundTrip(now, 500))
        sizes.append(found.nbytes)
    most = 200 * 1024
    assert sizes[3:6] == [most, None, None]
    # It has filled a queue, and is not tried again.
    assert sizes[6:] == [most // 2, most, most, most]


@pytest.mark.parametrize("connections", [1, 7])
def test_within_a_machine_the_system_decides(connections: int) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        with socket.create_connection(listener.getsockname()) as connected:
            before = connected.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF)
            share = LinkShare(connected, connections)
            share.adapt(2**20)
            assert connected.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) == before

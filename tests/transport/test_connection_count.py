"""The rules that choose the number of connections, and the size of a chunk."""

import pytest

from tf_syncdist.transport.wire.connection_count import (
    MAX_FURTHER_CONNECTIONS,
    MIN_CHUNK_BYTES,
    SpeedCheck,
    TcpState,
    allowed_connections,
    disproves_pacing,
    parallel_connections,
    wanted_connections,
)

MIB = 2**20
BUFFER = 4 * MIB
IDLE = TcpState(
    rtt_seconds=0.082,
    min_rtt_seconds=0.08,
    window_bytes=2 * MIB,
    receiver_window_bytes=8 * MIB,
    buffer_bytes=BUFFER,
)
FULL_BUFFER = IDLE._replace(in_flight_bytes=3 * MIB, window_bytes=6 * MIB)
LOSSY = IDLE._replace(in_flight_bytes=MIB // 4, window_bytes=MIB // 4, has_backed_off=True)
SLOW_RECEIVER = IDLE._replace(busy_seconds=10.0, receiver_limited_seconds=8.0)


@pytest.mark.parametrize("state", [FULL_BUFFER, LOSSY, SLOW_RECEIVER])
def test_a_window_that_limits_a_long_path_adds_connections(state: TcpState) -> None:
    assert [wanted_connections([state] * n, BUFFER) for n in (1, 4, 13, 16)] == [4, 6, 16, 16]
    assert wanted_connections([state, state, IDLE, IDLE], BUFFER) == 4
    near = state._replace(rtt_seconds=0.001, min_rtt_seconds=0.001)
    queueing = state._replace(rtt_seconds=0.12)
    assert wanted_connections([near], BUFFER) == wanted_connections([queueing], BUFFER) == 1


def test_one_connection_is_kept_if_it_can_fill_the_path() -> None:
    slow_start = IDLE._replace(
        in_flight_bytes=MIB, window_bytes=MIB, busy_seconds=0.5, receiver_limited_seconds=0.4
    )
    for state in (TcpState(), IDLE, slow_start):
        assert wanted_connections([state], BUFFER) == 1
    assert wanted_connections([FULL_BUFFER], 32 * MIB) == 1


def test_all_streams_of_a_process_fit_into_its_limit() -> None:
    assert [allowed_connections(n, n) for n in (2, 4, 8, 32, 64)] == [16, 9, 5, 2, 1]
    for workers, shards in [(n, n) for n in range(1, 70)] + [(2, 64), (40, 1), (3, 8)]:
        further = 2 * (allowed_connections(workers, shards) - 1)
        assert 0 <= further * max(workers, shards) <= MAX_FURTHER_CONNECTIONS


def test_only_a_large_window_on_a_long_path_is_kept_open() -> None:
    states = IDLE, IDLE._replace(min_rtt_seconds=0.001), IDLE._replace(window_bytes=90_000)
    assert [state.has_large_window for state in states] == [True, False, False]


def test_a_chunk_fits_into_every_window() -> None:
    assert IDLE.chunk_bytes == MIB // 2
    assert IDLE._replace(in_flight_bytes=MIB, unsent_bytes=3 * MIB // 4).chunk_bytes == MIB // 4
    assert IDLE._replace(receiver_window_bytes=50_000).chunk_bytes == 50_000
    assert IDLE._replace(window_bytes=2 * MIN_CHUNK_BYTES).chunk_bytes == MIN_CHUNK_BYTES
    assert FULL_BUFFER.chunk_bytes == LOSSY.chunk_bytes == 0


def test_only_bytes_that_leave_faster_than_the_pacing_rate_disprove_pacing() -> None:
    state = IDLE._replace(pacing_bytes_per_second=10 * MIB)
    assert disproves_pacing(state, state, MIB, 0.01)
    assert not disproves_pacing(state, state, MIB, 0.1)
    assert not disproves_pacing(state, state._replace(unsent_bytes=MIB), MIB, 0.01)
    assert not disproves_pacing(state, state._replace(pacing_bytes_per_second=10**8), MIB, 0.01)
    assert not disproves_pacing(state, state, MIN_CHUNK_BYTES, 0.0)


def test_on_a_shared_link_a_buffer_must_be_a_lasting_limit() -> None:
    def wanted(*states: TcpState) -> int:
        return wanted_connections(states, BUFFER, shares_link=True)

    rarely = FULL_BUFFER._replace(busy_seconds=10.0, buffer_limited_seconds=1.9)
    early = FULL_BUFFER._replace(busy_seconds=0.5, buffer_limited_seconds=0.3)
    assert wanted(rarely) == wanted(early) == 1
    assert wanted(rarely._replace(buffer_limited_seconds=3.1)) == 4
    assert wanted(LOSSY) == wanted(SLOW_RECEIVER) == 4
    # Several connections never fill their buffers, so the kernel measures no such time.
    assert wanted(*[FULL_BUFFER] * 4) == 6


@pytest.mark.parametrize(
    ("cores", "peers", "expected"), [(2, 1, 1), (16, 1, 4), (96, 1, 8), (96, 7, 3), (16, 31, 1)]
)
def test_the_cores_are_divided_among_the_peers(cores: int, peers: int, expected: int) -> None:
    assert parallel_connections(cores, peers) == expected


@pytest.mark.parametrize(
    ("write_seconds", "busy_seconds", "is_fast"),
    [(0.001, 0.001, True), (0.008, 0.008, False), (0.001, 0.008, False), (0.008, 0.0, False)],
    ids=["8 Gb/s", "1 Gb/s", "1 Gb/s behind a buffer", "1 Gb/s without statistics"],
)
def test_only_a_fast_connection_needs_more_threads(
    write_seconds: float, busy_seconds: float, is_fast: bool
) -> None:
    check = SpeedCheck()
    states = (TcpState(busy_seconds=n * busy_seconds) for n in range(1, 65))
    verdicts = [check.is_fast(2**20, write_seconds, state) for state in states]
    assert verdicts == [*[False] * 31, is_fast] * 2

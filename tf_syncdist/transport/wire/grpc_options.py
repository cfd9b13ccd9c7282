"""gRPC's options of every channel and every server: both ends have to agree on some of them."""

from tf_syncdist.transport.wire.messages import MAX_MESSAGE_BYTES

Options = tuple[tuple[str, int | str], ...]

# After so long without anything received, a client asks for a sign of life. Firewalls forget
# connections on which nothing passes, some after less than four minutes.
_IDLE_SECONDS = 20.0
# After so long without an answer, it gives the connection up. The question stands behind what is
# being sent, which may take long on a thin network. Where not even the other machine confirms that
# it has received something, 20 s are enough.
_ANSWER_SECONDS = 60.0

_BOTH_ENDS: Options = (
    ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    # The largest frame that HTTP/2 knows. By default a message of some megabytes is hundreds of
    # frames, each a buffer of its own until the last one has come.
    ("grpc.http2.max_frame_size", 2**24 - 1),
)


def channel_options() -> Options:
    return (
        *_BOTH_ENDS,
        # A reconnecting client must not sit out gRPC's two-minute backoff.
        ("grpc.initial_reconnect_backoff_ms", 100),
        ("grpc.max_reconnect_backoff_ms", 1000),
        # Nor wait for twenty seconds for an address that does not answer at all.
        ("grpc.min_reconnect_backoff_ms", 1000),
        # Nor look for thirty where a host was whose name leads to another machine by now.
        ("grpc.dns_min_time_between_resolutions_ms", 1000),
        # Otherwise a new connection to an address shares the broken one of the old.
        ("grpc.use_local_subchannel_pool", 1),
        ("grpc.enable_http_proxy", 0),
        ("grpc.keepalive_time_ms", int(_IDLE_SECONDS * 1000)),
        # gRPC 1.62 to 1.86 do not close a connection after `grpc.keepalive_timeout_ms`; that only
        # says how long the kernel waits until what was sent is confirmed (20 s by default).
        ("grpc.http2.ping_timeout_ms", int(_ANSWER_SECONDS * 1000)),
        # Otherwise it asks twice, and then no more until there is something to say.
        ("grpc.http2.max_pings_without_data", 0),
        # Gossip partners are connected without any call most of the time.
        ("grpc.keepalive_permit_without_calls", 1),
    )


def server_options(idle_seconds: float) -> Options:
    """Returns the options of a server, which closes a connection without any call after so long."""
    return (
        *_BOTH_ENDS,
        ("grpc.so_reuseport", 0),
        # Connections on which nobody comes to say anything are closed: before TLS is agreed on, and
        # without any call. A worker's stream is a call.
        ("grpc.server_handshake_timeout_ms", 10_000),
        ("grpc.max_connection_idle_ms", int(idle_seconds * 1000)),
        # By default a server throws out ("too_many_pings") who asks for a sign of life more than
        # every five minutes.
        ("grpc.http2.max_ping_strikes", 0),
    )
